"""
A real ACME CA (Pebble) and real name servers (BIND) from Debian's packages.

To obtain a wildcard certificate in a test:

    zone = ReplicatedZone(tmp_path)
    ca = Pebble(tmp_path, zone.secondary.address)
    with zone.running(), ca.running():
        config = ca.section + zone.section + '[listener.web]\\ntls = { acme = "*.example.test" } ...'

By default, the servers use free loopback ports. Each server runs in the network namespace of the
thread that starts it, so with `hosts` and `host` they can also serve other namespaces.
"""

import base64
import json
import ssl
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import dns.exception
import dns.message
import dns.opcode
import dns.query
import trustme

from harness.needs import program
from harness.store_servers import Server

ZONE = "example.test"
CHALLENGE_ZONE = "challenges.test"  # A second zone, as the target of CNAME delegations.
DELEGATED_ZONE = f"_acme-challenge.child.{ZONE}"  # A challenge record that is a zone of its own.
READ_ONLY_ZONE = "read-only.test"  # The key must not update this zone.
ZONES = (ZONE, CHALLENGE_ZONE, DELEGATED_ZONE, READ_ONLY_ZONE)
KEY_NAME = "accord"
KEY_SECRET = base64.b64encode(b"the TSIG secret of the ACME tests").decode()
EAB_KEY = "a2V5" * 16
PROFILES = {"classic": 90 * 86_400, "shortlived": 6 * 86_400}  # Lifetimes in seconds.


class Pebble(Server):
    """
    An ACME CA at `directory`, whose HTTPS certificate is signed by the CA in the file `ca`.

    It resolves names through `dns_address`, and sends HTTP-01 challenges to `http_port`. With
    `requires_eab`, it requires external account binding. With `profiles`, it offers `PROFILES` if
    its version supports them. `lifetime_s` replaces the default lifetime of its certificates.
    """

    kind = "pebble"

    def __init__(
        self,
        work_dir: Path,
        dns_address: str,
        http_port: int = 80,
        *,
        host: str = "127.0.0.1",
        requires_eab: bool = False,
        profiles: bool = False,
        lifetime_s: int = 0,
    ) -> None:
        super().__init__(work_dir, "-dnsserver", dns_address)
        self.host = host
        issuer = trustme.CA()
        self.ca = self.folder / "ca.pem"
        issuer.cert_pem.write_to_path(self.ca)
        issuer.issue_cert("localhost", host).private_key_and_cert_chain_pem.write_to_path(
            self.folder / "own.pem"
        )
        config: dict[str, Any] = {
            "listenAddress": self.address,
            "managementListenAddress": f"{host}:{self._other_port}",
            "certificate": "own.pem",
            "privateKey": "own.pem",
            "httpPort": http_port,
            "tlsPort": self.votes_port,
            "externalAccountBindingRequired": requires_eab,
            "externalAccountMACKeys": {"kid-1": EAB_KEY},
        }
        if lifetime_s:
            config["certificateValidityPeriod"] = lifetime_s
        if profiles:
            config["profiles"] = {
                name: {"description": name, "validityPeriod": seconds} for name, seconds in PROFILES.items()
            }
        self._eab = f'eab_id = "kid-1"\neab_key = "{EAB_KEY}"\n' if requires_eab else ""
        (self.folder / "config.json").write_text(json.dumps({"pebble": config}))

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    @property
    def directory(self) -> str:
        return f"https://{self.address}/dir"

    @property
    def section(self) -> str:
        """The `[acme]` section that selects this CA."""
        return f'[acme]\ndirectory = "{self.directory}"\nca = "{self.ca}"\n{self._eab}'

    def command(self) -> Sequence[str]:
        # By default the CA adds random delays, rejects one request in twenty, and reuses half of
        # the valid authorizations.
        settings = ("PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0", "PEBBLE_AUTHZREUSE=0")
        return ["env", *settings, "pebble", "-config", "config.json", *self.more]

    def answers(self) -> bool:
        return bool(self.get(self.directory) and self.root())

    def get(self, url: str) -> str:
        """Return the body of one of this server's URLs."""
        with urllib.request.urlopen(url, context=ssl.create_default_context(cafile=self.ca)) as response:
            return str(response.read().decode())

    def root(self) -> str:
        """Return the root of the certificates that the CA issues, which changes at each start."""
        return self.get(f"https://{self.host}:{self._other_port}/roots/0")

    def count_log_lines(self, text: str) -> int:
        """Return the number of log lines that contain the text."""
        return sum(text in line for line in (self.folder / "log").read_text().splitlines())


class Bind(Server):
    """One BIND server. Without `host`, it uses a free loopback port; with `host`, it uses port 53."""

    kind = "named"

    def __init__(self, work_dir: Path, host: str = "") -> None:
        super().__init__(work_dir)
        self.host = host or "127.0.0.1"
        self.port = 53 if host else self.port

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    def configure(self, statements: str) -> None:
        """Write the config file, with `statements` after the options."""
        # Pebble needs recursion to follow a CNAME. With its own root zone, BIND sends no queries.
        (self.folder / "root.zone").write_text("@ 1 SOA ns. admin. 1 1 1 1 1\n@ NS ns.\nns A 127.0.0.1\n")
        (self.folder / "named.conf").write_text(
            f'options {{ directory "{self.folder}"; pid-file none; session-keyfile none;\n'
            f"listen-on port {self.port} {{ {self.host}; }}; listen-on-v6 {{ none; }};\n"
            "allow-recursion { any; }; allow-transfer { any; }; dnssec-validation no;\n"
            "max-cache-size 2m; notify explicit; notify-delay 0; };\n"
            f'controls {{ }};\nzone "." {{ type primary; file "root.zone"; }};\n{statements}'
        )

    def command(self) -> Sequence[str]:
        return [program("named"), "-g", "-4", "-n", "1", "-c", "named.conf"]

    def answers(self) -> bool:
        with suppress(dns.exception.Timeout):
            return all(self.lookup(zone, "SOA") for zone in ZONES)
        return False

    def lookup(self, name: str, record_type: str = "TXT") -> list[str]:
        """Return the records of one type that the server has for a name, as sorted text."""
        query = dns.message.make_query(name, record_type)
        response = dns.query.tcp(query, self.host, 5.0, self.port).answer
        found = (each for records in response if records.rdtype.name == record_type for each in records)
        return sorted(each.to_text().strip('"') for each in found)


class CachingResolver(Bind):
    """A resolver that forwards all queries to `source`, and caches the answers for their TTL."""

    def __init__(self, work_dir: Path, source: Bind) -> None:
        super().__init__(work_dir / "resolver")
        (self.folder / "named.conf").write_text(
            f'options {{ directory "{self.folder}"; pid-file none; session-keyfile none;\n'
            f"listen-on port {self.port} {{ {self.host}; }}; listen-on-v6 {{ none; }};\n"
            "allow-recursion { any; }; dnssec-validation no; max-cache-size 8m; prefetch 0;\n"
            f"forward only; forwarders {{ {source.host} port {source.port}; }}; }};\ncontrols {{ }};\n"
        )


class ReplicatedZone:
    """
    The test zones on a primary that accepts dynamic updates, and on a secondary.

    Args:
        work_dir: The directory for the servers' files.
        records: Further lines for the zone file of `ZONE`.
        lagging: The secondary receives updates only when `catch_up` is called.
        hosts: The IP addresses of the primary and the secondary, which then use port 53 and are
            found through the NS records.
        negative_ttl_s: How long resolvers may cache that a record does not exist.
    """

    def __init__(
        self,
        work_dir: Path,
        records: str = "",
        *,
        lagging: bool = False,
        hosts: tuple[str, str] = ("", ""),
        negative_ttl_s: int = 1,
    ) -> None:
        self.primary = primary = Bind(work_dir / "primary", hosts[0])
        self.secondary = secondary = Bind(work_dir / "secondary", hosts[1])
        notify = "" if lagging else f"also-notify {{ {secondary.host} port {secondary.port}; }};"
        on_primary = f'key "{KEY_NAME}" {{ algorithm hmac-sha256; secret "{KEY_SECRET}"; }};\n'
        on_secondary = ""
        records += f"\n{DELEGATED_ZONE}. NS ns1\n{DELEGATED_ZONE}. NS ns2"
        for zone in ZONES:
            own = f"ns1 A {primary.host}\nns2 A {secondary.host}\n{records}\n" if zone == ZONE else ""
            (primary.folder / zone).write_text(
                f"$TTL 1\n@ {negative_ttl_s} SOA ns1.{ZONE}. admin.{ZONE}."
                f" 1 3600 3600 86400 {negative_ttl_s}\n"
                f"@ NS ns1.{ZONE}.\n@ NS ns2.{ZONE}.\n{own}"
            )
            policy = "" if zone == READ_ONLY_ZONE else f"update-policy {{ grant {KEY_NAME} zonesub TXT; }};"
            on_primary += f'zone "{zone}" {{ type primary; file "{zone}"; {policy} {notify} }};\n'
            on_secondary += (
                f'zone "{zone}" {{ type secondary; allow-notify {{ any; }};'
                f" primaries {{ {primary.host} port {primary.port}; }}; }};\n"
            )
        primary.configure(on_primary)
        secondary.configure(on_secondary)

    @property
    def settings(self) -> dict[str, Any]:
        """The keys of `[acme_dns]` for these servers."""
        settings: dict[str, Any] = {
            "provider": "rfc2136",
            "server": self.primary.address,
            "key_name": KEY_NAME,
            "token": KEY_SECRET,
            "resolver": self.primary.address,
        }
        if self.primary.port != 53:  # NS records cannot specify a port.
            settings["propagation_servers"] = [self.primary.address, self.secondary.address]
        return settings

    @property
    def section(self) -> str:
        """The `[acme_dns]` section for these servers."""
        lines = (f"{key} = {json.dumps(value)}\n" for key, value in self.settings.items())
        return "[acme_dns]\n" + "".join(lines)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run both servers for the duration of the block."""
        with self.primary.running(), self.secondary.running():
            yield

    def catch_up(self, zone: str = ZONE) -> None:
        """Make the secondary start a transfer of the zone (RFC 1996)."""
        notify = dns.message.make_query(zone, "SOA")
        notify.set_opcode(dns.opcode.NOTIFY)
        dns.query.tcp(notify, self.secondary.host, 5.0, self.secondary.port)
