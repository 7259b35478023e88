"""Parsing of listen and backend addresses, shared by the config file, CLI and admin API."""

import ipaddress
import re
from urllib.parse import urlsplit

from lb.net.ip import unmap_ipv4
from lb.support.fast_dataclass import dataclass
from lb.support.host_port import join_host_port, split_host_port

# URL schemes that other tools use for plain and TLS backends. Used for error hints.
_PLAIN_SCHEMES = frozenset({"http", "tcp", "h2c", "grpc", "ws"})
_SECURE_SCHEMES = frozenset({"https", "h2", "grpcs", "wss", "tls", "ssl"})
_DECORATED_LISTEN = re.compile(r"(?:[a-z]+://)?([^\s/]*?)(?:/(?:tcp|udp)?)?(?:\s.*|;)?", re.IGNORECASE)
UNIX_PATH_MAX = 107  # the size of sockaddr_un.sun_path, minus the NUL
HOST_NAME_MAX = 253
_KUBERNETES = re.compile(r"[a-z0-9-]{1,63}/[a-z0-9-]{1,63}(?::[a-z0-9-]{1,63})?")
# Attempts to combine discovery with TLS, such as Caddy's `srv+https://`. Used for error hints.
_SECURE_SERVICE = re.compile(r"(?:(srv|kubernetes)\+https|https(?:\+|://)(srv|kubernetes))://(.*)")
_ZONE = re.compile(r"[A-Za-z0-9_.-]{1,15}")  # The name or index of a network interface.
_LABEL = re.compile(r"[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?", re.IGNORECASE | re.ASCII)


class BadAddressError(ValueError):
    """An invalid address. `hint` suggests a correction, if one is known."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


@dataclass(frozen=True, slots=True)
class Address:
    """
    A TCP address (`host`, `port`) or a Unix socket (`path`). An empty host means all interfaces.

    `secure` marks a backend that uses TLS. `service` is `srv://` or `kubernetes://` if `host` names
    a service whose endpoints, including their ports, are discovered.
    """

    host: str = ""
    port: int = 0
    path: str = ""
    secure: bool = False
    service: str = ""

    def __str__(self) -> str:
        if self.path:
            return f"unix:{self.path}"
        if self.service:
            return f"{self.service}{self.host}"
        scheme = "https://" if self.secure else ""
        return scheme + join_host_port(self.host, self.port)

    @property
    def is_local(self) -> bool:
        """Whether this is a Unix socket or a loopback address. Raises ValueError for a name."""
        if self.path:
            return True
        return bool(self.host) and ipaddress.ip_address(self.host).is_loopback

    @property
    def is_wildcard(self) -> bool:
        """Whether this is a wildcard address, which listens on all interfaces."""
        return not self.path and self.host in {"", "0.0.0.0", "::"}


def parse_listen_address(text: str) -> Address:
    """Parse `0.0.0.0:80`, `[::1]:80`, `:80` or `unix:/path`. Raises BadAddressError."""
    if text.startswith("unix:"):
        return Address(path=_parse_unix_path(text))
    _reject_file_path(text)
    if (suggestion := _DECORATED_LISTEN.fullmatch(text)) and text != suggestion[1]:  # `443 ssl`, `http://:80`
        raise BadAddressError(f'"{text}" is not an address', f'write "{suggestion[1]}"')
    host, port = _parse_host_port(text, "8080")
    if host == "*":
        raise BadAddressError(f'"{text}" is not an address', f'write ":{port}" to listen on all interfaces')
    if host == "localhost":
        # A name may resolve to several addresses, and they may change.
        raise BadAddressError(
            "a listen address must use an IP address, not a host name", f'write "127.0.0.1:{port}"'
        )
    if host:
        try:
            host = parse_ip(host)
        except ValueError:
            raise BadAddressError(
                f'"{host}" is not an IP address', f'write ":{port}" to listen on all interfaces'
            ) from None
    return Address(host=host, port=port)


def parse_backend_address(text: str) -> Address:
    """
    Parse a backend address. Raises BadAddressError.

    The forms are `host:port`, `[ip6]:port`, `https://host:port`, `unix:/path`,
    `srv://_http._tcp.name` and `kubernetes://namespace/service:port`.
    """
    if text.startswith("unix:"):
        return Address(path=_parse_unix_path(text))
    if text.startswith("srv://"):
        return Address(host=_parse_srv_name(text), service="srv://")
    if text.startswith("kubernetes://"):
        return Address(host=_parse_kubernetes_service(text), service="kubernetes://")
    if found := _SECURE_SERVICE.fullmatch(text):
        raise BadAddressError(
            f'"{text}" is not an address',
            f'write "{found[1] or found[2]}://{found[3]}", and add tls = {{}} to the upstream to enable TLS',
        )
    if text.startswith("_") and ":" not in text:
        raise BadAddressError(f'"{text}" has no port', f'write "srv://{text}"')
    _reject_file_path(text)
    scheme, separator, rest = text.partition("://")
    secure = scheme.lower() == "https" and bool(separator)
    if separator:
        text = _strip_https_or_reject(text, scheme.lower(), rest)
    host, port = _parse_host_port(text, "443" if secure else "80", "https://" if secure else "")
    if not host:
        raise BadAddressError(f'"{text}" has no host', f'write "127.0.0.1:{port}"')
    try:
        return Address(host=parse_ip(host), port=port, secure=secure)
    except ValueError:
        pass  # Not an IP address, so it must be a host name.
    if not is_host_name(host):
        raise BadAddressError(f'"{host}" is neither an IP address nor a host name')
    return Address(host=host.lower(), port=port, secure=secure)


def parse_ip(text: str) -> str:
    """Return the canonical form of an IP address. Raises ValueError."""
    _, percent, zone = text.partition("%")
    if percent and not _ZONE.fullmatch(zone):  # `ipaddress` accepts any characters there.
        raise ValueError("the IPv6 zone is not an interface name")
    return str(unmap_ipv4(ipaddress.ip_address(text)))


def is_host_name_or_ip(text: str) -> bool:
    """Whether `text` is a host name or an IP address, without brackets or a port."""
    try:
        return is_host_name(text) or bool(parse_ip(text))
    except ValueError:
        return False


def is_http_url(text: str) -> bool:
    """Whether `text` is an http:// or https:// URL with a valid host and port."""
    try:
        parts = urlsplit(text)
        has_server = is_host_name_or_ip(parts.hostname or "") and parts.port != 0
    except ValueError:
        return False
    return has_server and parts.scheme in ("http", "https") and " " not in text


def _reject_file_path(text: str) -> None:
    if text.startswith("//"):
        raise BadAddressError(f'"{text}" is not an address', f'write "{text.lstrip("/")}"')
    if text.startswith(("/", "./", "../", "@/")):
        suggestion = f'write "unix:{text}"' if text.startswith("/") else 'for example "unix:/run/app.sock"'
        raise BadAddressError(f'"{text}" is not an address', suggestion)


def _strip_https_or_reject(text: str, scheme: str, rest: str) -> str:
    """Return `host:port` of an `https://` address; any other scheme, or a path, is an error."""
    bare, _, path = rest.partition("/")
    if scheme == "https" and rest == bare:
        return rest
    if scheme not in _PLAIN_SCHEMES | _SECURE_SCHEMES:
        hint = 'write host:port without the scheme; protocols other than HTTP need protocol = "tcp"'
        raise BadAddressError(f'"{text}" is not an address', f"{hint} on the listener")
    secure = scheme in _SECURE_SCHEMES
    if bare and ":" not in bare.rpartition("]")[2]:
        bare += ":443" if secure else ":80"
    hint = f'write "{"https://" if secure else ""}{bare}"' if bare else ""
    if path and hint:
        hint += f'; use the rewrite plugin to add the path prefix "/{path}"'
    raise BadAddressError(f'"{text}" is not an address', hint)


def _parse_srv_name(text: str) -> str:
    name = text.removeprefix("srv://").rstrip("/").removesuffix(".").lower()
    labels = name.split(".")
    if not is_host_name(name) or len(labels) < 3 or not name.startswith("_"):
        bare = split_host_port(name)[0]
        hint = f'write "srv://{bare}"' if is_host_name(bare) and bare.startswith("_") else ""
        raise BadAddressError(
            f'"{text}" is not a valid SRV address', hint or 'for example "srv://_http._tcp.app.example"'
        )
    return name


def _parse_kubernetes_service(text: str) -> str:
    """Validate only the syntax. The service itself is looked up at run time."""
    found = _KUBERNETES.fullmatch(text.removeprefix("kubernetes://"))
    if found:
        port = found[0].partition(":")[2]
        if port.isdigit() and not 1 <= int(port) <= 65535:
            raise BadAddressError(f'"{port}" is not a port', "it must be between 1 and 65535")
        return found[0]
    raise BadAddressError(
        f'"{text}" is not a valid Kubernetes service address',
        'write "kubernetes://NAMESPACE/SERVICE:PORT", where PORT is an optional port name or number',
    )


def is_host_name(text: str) -> bool:
    """Whether `text` is a valid DNS name. A numeric last label is a malformed IP address."""
    labels = text.removesuffix(".").split(".")
    return (
        len(text) <= HOST_NAME_MAX
        and all(_LABEL.fullmatch(label) for label in labels)
        and not labels[-1].isdigit()
    )


def _parse_host_port(text: str, example: str, scheme: str = "") -> tuple[str, int]:
    """Validate `host:port`. The port `example` and the prefix `scheme` are used only in hints."""
    host, port = split_host_port(text)
    if join_host_port(host, port) != text or host.startswith("["):
        if text.startswith("["):
            bracketed = text if text.endswith("]") else f"[{text.strip('[]')}]"
            raise BadAddressError(f'"{text}" is not an address', f'write "{scheme}{bracketed}:{example}"')
        if ":" not in text:
            hint = f'write "{scheme}{text}:{example}"'
            if not is_host_name(text) and not re.fullmatch(r"[0-9.]+|\*", text):
                hint = "use the form HOST:PORT"
            if text.isdigit():
                hint = f'write ":{text}" or "127.0.0.1:{text}"'
            raise BadAddressError(f'"{text}" has no port', hint if text else "")
        is_ipv6 = "::" in text or text.count(":") >= 7
        hint = (
            "put an IPv6 address in brackets: [::1]:80" if is_ipv6 else "give exactly one host and one port"
        )
        raise BadAddressError(f'"{text}" is not an address', hint)
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and 1 <= int(port) <= 65535):
        raise BadAddressError(f'"{port}" is not a port', "it must be between 1 and 65535")
    return host, int(port)


def _parse_unix_path(text: str) -> str:
    path = text.removeprefix("unix:")
    if not path.startswith("/"):
        raise BadAddressError(f'"{text}" has no absolute path', 'for example "unix:/run/app.sock"')
    if not path.isprintable():
        raise BadAddressError("a Unix socket path must not contain control characters")
    if len(path.encode()) > UNIX_PATH_MAX:
        raise BadAddressError(f"a Unix socket path must not be longer than {UNIX_PATH_MAX} bytes")
    return path
