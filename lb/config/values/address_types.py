"""The value types of network addresses. `lb.config.values.addresses` has their parsers."""

from lb.config.values.addresses import BadAddressError, parse_backend_address, parse_ip, parse_listen_address
from lb.config.values.value_errors import quote_value, value_error
from lb.config.values.value_types import ValueType, is_number


class ListenAddress(ValueType):
    """An address to listen on."""

    description = 'address, such as "0.0.0.0:8080", ":8080", "[::1]:80" or "unix:/run/app.sock"'

    def parse(self, value: object) -> str:
        """Parse an address and return its canonical form."""
        try:
            return str(parse_listen_address(self._text_or_port(value)))
        except BadAddressError as error:
            raise value_error(str(error), error.hint) from None

    def _text_or_port(self, value: object) -> str:
        # A bare port is a common mistake, for which the address parser has a better hint.
        return str(value) if is_number(value) else self.require_str(value)


class BackendAddress(ValueType):
    """The address of a backend."""

    description = 'address, such as "10.0.0.4:80", "app.example:80" or "unix:/run/app.sock"'

    def parse(self, value: object) -> str:
        """Parse an address and return its canonical form."""
        try:
            return str(parse_backend_address(self.require_str(value)))
        except BadAddressError as error:
            raise value_error(str(error), error.hint) from None


class DnsServer(ValueType):
    """A DNS server's address. It cannot be a host name, which would itself need resolving."""

    description = 'address, such as "10.0.0.2" or "127.0.0.1:5353"'

    def parse(self, value: object) -> str:
        """Parse an IP address with an optional port."""
        text = self.require_str(value)
        try:
            return parse_ip(text.strip("[]"))
        except ValueError:
            pass  # Try it as an address with a port.
        try:
            address = parse_listen_address(text)
        except BadAddressError as error:
            raise value_error(str(error), error.hint) from None
        if not address.host:
            raise value_error(f"{quote_value(text)} has no IP address", 'write "127.0.0.1:53"')
        return str(address)
