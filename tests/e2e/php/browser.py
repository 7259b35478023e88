"""A client that keeps cookies and follows redirects, as a browser does."""

import html
import io
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urljoin

import pycurl

from harness.daemons.daemon import WAIT_TIMEOUT_S

# The values of CURLOPT_HTTP_VERSION that allow no other version, and what CURLINFO_HTTP_VERSION then reports.
_VERSIONS = {"1.1": (2, 2), "2": (4, 3), "3": (31, 30)}
_INPUT = re.compile(r"<input\b[^>]*>")
_ATTRIBUTE = re.compile(r"""([a-z]+)=["']([^"']*)["']""")
_ASSET = re.compile(r"""<(?:script|img|link(?=[^>]*stylesheet))\b[^>]*\b(?:src|href)=["']([^"']+)["']""")


@dataclass(frozen=True)
class Page:
    """The response after all redirects."""

    url: str
    status: int
    content_type: str
    body: bytes

    @property
    def text(self) -> str:
        return self.body.decode()

    def json(self) -> Any:
        return json.loads(self.body)

    def hidden_fields(self) -> dict[str, str]:
        """Return the hidden fields of the page's forms."""
        inputs = [dict(_ATTRIBUTE.findall(each)) for each in _INPUT.findall(self.text)]
        hidden = [each for each in inputs if each.get("type") == "hidden" and "name" in each]
        return {each["name"]: html.unescape(each.get("value", "")) for each in hidden}

    def assets(self) -> set[str]:
        """Return the URLs of the page's scripts, style sheets and images."""
        return {urljoin(self.url, html.unescape(each)) for each in _ASSET.findall(self.text)}


class Browser:
    """Visits `https://HOST:PORT` on the loopback address, with one version of HTTP."""

    def __init__(self, host: str, port: int, ca: Path, version: str = "2") -> None:
        self.origin = f"https://{host}:{port}"
        self._curl = pycurl.Curl()
        self._version = _VERSIONS[version][1]
        self._options = {
            "CONNECT_TO": ["::127.0.0.1:"],
            "CAINFO": str(ca),
            "HTTP_VERSION": _VERSIONS[version][0],
            "COOKIEFILE": "",
            "FOLLOWLOCATION": True,
            "MAXREDIRS": 5,
            "PROXY": "",
            "TIMEOUT": int(2 * WAIT_TIMEOUT_S),
        }

    def get(self, url: str, headers: Sequence[str] = ()) -> Page:
        """Load a URL, which may be relative to the origin."""
        return self._request(url, HTTPHEADER=list(headers))

    def post(self, url: str, fields: Mapping[str, str], headers: Sequence[str] = ()) -> Page:
        """Submit a form."""
        return self._request(url, POSTFIELDS=urlencode(fields), HTTPHEADER=list(headers))

    def send(
        self, method: str, url: str, body: bytes = b"", headers: Sequence[str] = (), **options: object
    ) -> Page:
        """Send any request, as a script does. `options` are further options of libcurl."""
        if body:
            options["POSTFIELDS"] = body
        return self._request(url, CUSTOMREQUEST=method, HTTPHEADER=list(headers), **options)

    def upload(self, url: str, fields: Mapping[str, str], field: str, name: str, content: bytes) -> Page:
        """Submit a form whose `field` is a file."""
        parts = [(f'name="{key}"', value.encode()) for key, value in fields.items()]
        parts.append((f'name="{field}"; filename="{name}"', content))
        start = b"--boundary\r\nContent-Disposition: form-data; "
        body = b"".join(b"%b%b\r\n\r\n%b\r\n" % (start, head.encode(), value) for head, value in parts)
        headers = ["Content-Type: multipart/form-data; boundary=boundary"]
        return self._request(url, POSTFIELDS=body + b"--boundary--\r\n", HTTPHEADER=headers)

    def broken_assets(self, page: Page) -> list[str]:
        """Return those of a page's assets on this host that are missing, or that yield an HTML page."""
        host = self.origin.removeprefix("https:").rpartition(":")[0]
        loaded = [self.get(url) for url in sorted(page.assets()) if host in url]
        assert loaded, page.text
        return [each.url for each in loaded if each.status != 200 or "html" in each.content_type]

    def forget_cookies(self) -> None:
        self._curl.setopt(pycurl.COOKIELIST, "ALL")

    def close(self) -> None:
        self._curl.close()

    def _request(self, url: str, **options: object) -> Page:
        curl, body = self._curl, io.BytesIO()
        curl.reset()  # This keeps the cookies and the connections.
        for name, value in (self._options | options | {"URL": urljoin(self.origin, url)}).items():
            curl.setopt(getattr(pycurl, name), value)
        curl.setopt(pycurl.WRITEDATA, body)
        curl.perform()
        assert curl.getinfo(pycurl.INFO_HTTP_VERSION) == self._version
        final, status = curl.getinfo(pycurl.EFFECTIVE_URL), curl.getinfo(pycurl.RESPONSE_CODE)
        return Page(final, status, curl.getinfo(pycurl.CONTENT_TYPE) or "", body.getvalue())
