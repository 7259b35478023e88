"""The config behind `lb run --tls`: ACME or self-signed certificates, and the HTTP redirect."""

import ipaddress
import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from lb.cli.toolkit.output import echo_err
from lb.config.sections.acme import needs_self_signed_cert
from lb.config.source.find_file import state_directory
from lb.config.values.addresses import BadAddressError, is_host_name, parse_listen_address
from lb.errors import StartError, UsageError, error_reason
from lb.supervisor.children import child_environment
from lb.support.host_port import split_host_port

HTTPS = ":443"
HTTP = ":80"  # For ACME HTTP-01 challenges and redirects to HTTPS.
PRIVATE_DIR_MODE = 0o700


@dataclass(frozen=True, slots=True)
class TlsSetup:
    """
    The TLS settings. Names in `acme_names` use ACME; those in `self_signed_names` get self-signed
    certificates.
    """

    acme_names: tuple[str, ...]
    self_signed_names: tuple[str, ...]
    listen: tuple[str, ...]
    http: str | None
    acme_url: str | None
    state_dir: Path

    def render_tls_setting(self) -> str:
        """Return the listener's `tls` setting as a TOML line."""
        self_signed = (
            f"{{ cert = {json.dumps(str(cert))}, key = {json.dumps(str(key))} }}"
            for cert, key in map(self._cert_and_key_paths, self.self_signed_names)
        )
        acme_names = f"{{ acme = {json.dumps(self.acme_names)} }}"
        return f"tls = [{', '.join([*([acme_names] if self.acme_names else []), *self_signed])}]"

    def render_acme_and_redirect_toml(self) -> list[str]:
        """Return the TOML lines for the ACME section and the plain HTTP listener."""
        lines = []
        if self.acme_url:
            lines += ["[acme]", f"directory = {json.dumps(self.acme_url)}", ""]
        if self.http:
            lines += ["[listener.plain]", f"address = {json.dumps(self.http)}"]
            lines += [f'plugins = [{{ use = "redirect", {self._render_redirect()} }}]', ""]
        return lines

    def prepare(self, data_dir: Path) -> None:
        """Create self-signed certificates, and store ACME state outside the temporary data_dir."""
        acme_dir = self.state_dir / "acme"
        try:
            for directory in (data_dir, acme_dir, self.state_dir / "self-signed"):
                directory.mkdir(PRIVATE_DIR_MODE, parents=True, exist_ok=True)
            (data_dir / "acme").symlink_to(acme_dir.absolute())
        except OSError as error:
            raise StartError(
                f"cannot store certificates in {self.state_dir}: {error_reason(error)}",
                "set $XDG_STATE_HOME to a directory that this user can write to",
            ) from None
        for name in self.self_signed_names:
            cert, key = self._cert_and_key_paths(name)
            argv = [sys.executable, "-m", "lb.storage.self_signed", name, str(cert), str(key)]
            result = subprocess.run(argv, env=child_environment(), capture_output=True, check=False)
            if result.returncode:
                raise StartError(result.stderr.decode(errors="replace").strip().removeprefix("lb: "))
            echo_err(
                f"{name}: using a self-signed certificate, because public CAs do not issue for this name"
            )
            echo_err(f"    clients must trust it explicitly, for example: curl --cacert {cert}")
        if self.acme_names:
            echo_err(
                f"{', '.join(self.acme_names)}: certificates are obtained "
                "automatically and stored in"
                f" {acme_dir}"
            )

    def _cert_and_key_paths(self, name: str) -> tuple[Path, Path]:
        stem = self.state_dir / "self-signed" / name.replace("*", "_")
        return stem.with_name(f"{stem.name}.pem"), stem.with_name(f"{stem.name}.key")

    def _render_redirect(self) -> str:
        """Return the redirect settings. ACME names are assumed to be public on port 443."""
        port = split_host_port(self.listen[0])[1]
        if self.acme_names or port == "443" or not port.isdigit():
            return "https = true"
        return f'to = "https://{{host}}:{port}{{path}}?{{query}}"'


def build_tls_setup(
    names: Sequence[str],
    listen: tuple[str, ...],
    http: str | None,
    acme_url: str | None,
    environ: Mapping[str, str],
) -> TlsSetup:
    """Validate the TLS options and return the settings. Raise UsageError if they are invalid."""
    normalized = list(dict.fromkeys(map(_normalize_name, names)))
    self_signed = tuple(
        each for each in normalized if needs_self_signed_cert(each, custom_ca=acme_url is not None)
    )
    acme_names = tuple(each for each in normalized if each not in self_signed)
    if self_signed and acme_names:  # A name still awaiting ACME would get the self-signed certificate.
        raise UsageError(
            f"cannot combine {self_signed[0]}, which needs a self-signed "
            f"certificate, with {acme_names[0]},"
            " which gets one from a CA",
            "run a separate instance for each, with different --listen and --http-listen addresses, or"
            " use a config file",
        )
    for name in acme_names:
        if name.startswith("*."):
            raise UsageError(
                f'"{name}" is a wildcard and needs the ACME DNS-01 challenge, which requires a config file',
                "list each name, or configure [acme_dns]; see"
                " docs/guides/tls.md#wildcard-certificates-and-the-dns-01-challenge",
            )
    try:
        http_address = str(parse_listen_address(http)) if http else None
    except BadAddressError as error:
        raise UsageError(str(error), error.hint) from None
    if http_address is None and (acme_names or not listen):
        http_address = HTTP
    state = Path(state_directory(environ))
    return TlsSetup(acme_names, self_signed, listen or (HTTPS,), http_address, acme_url, state)


def _normalize_name(text: str) -> str:
    """Validate and normalise a host name, wildcard or IP address."""
    name = text.lower().removesuffix(".")
    try:
        return str(ipaddress.ip_address(name.removeprefix("[").removesuffix("]")))
    except ValueError:
        if is_host_name(name.removeprefix("*.")):
            return name
    host = name.partition("://")[2] or name
    host = split_host_port(host.partition("/")[0])[0]
    hint = (
        "use the Punycode (xn--) form of the name"
        if not name.isascii()
        else "give a domain name, such as --tls www.example.com"
    )
    if host != name and is_host_name(host):
        hint = f"use --tls {host}, and set the port with --listen"
    raise UsageError(f'"{text}" is not a valid name for a certificate', hint)
