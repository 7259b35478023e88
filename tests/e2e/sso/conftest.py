"""Fixtures that run a recipe of the single sign-on guide on a cluster, with real programs around it."""

import json
import re
import shlex
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from html import escape
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, sync_playwright

from e2e.conftest import NO_BACKENDS
from e2e.sso import servers
from e2e.sso.network import Network, running_network
from harness.daemons.cluster import Cluster, Instance, running
from harness.daemons.daemon import WAIT_TIMEOUT_S, until
from harness.guide_sections import guide_section
from harness.needs import program
from harness.sso import Answer, Call, stand_in
from harness.wire.tls import PEM_FILES

GUIDE = guide_section("access", "Single sign-on")
ONE_SITE, SUBDOMAINS, OAUTH2_PROXY = re.findall(r"^```toml\n(.*?)^```", GUIDE, re.MULTILINE | re.DOTALL)
[OAUTH2_PROXY_COMMAND] = re.findall(r"^```bash\n(.*?)^```", GUIDE, re.MULTILINE | re.DOTALL)
TLS_LISTENER = '[listener.web]\naddress = "127.0.0.1:{port}"\ntls = true\n'
HOSTS = ("wiki.example.com", "wiki.corp.example.com", "metrics.corp.example.com")


def show_headers(call: Call) -> Answer:
    """Respond with a page that has the request's headers as JSON. It makes the browser load nothing else."""
    seen = json.dumps({name.lower(): value for name, value in call.headers.items()})
    page = f'<!doctype html><link rel="icon" href="data:,"><pre id="headers">{escape(seen)}</pre>'
    return 200, [("Content-Type", "text/html"), ("Cache-Control", "no-store")], page.encode()


@dataclass
class Deployment:
    """The programs that one test uses. `stack` stops those that it has started."""

    directory: Path
    stack: ExitStack
    network: Network
    provider: servers.Provider
    browser: Browser
    cluster: Cluster

    def run(self, recipe: str) -> None:
        """Load a recipe on all instances. Only its addresses, its files and its client are changed."""
        app = self.stack.enter_context(stand_in(show_headers))
        tls = f'tls = {{ cert = "{self.provider.pem}", key = "{self.provider.pem}" }}'
        config = re.sub(r"127.0.0.1:[83]000", app, re.sub(r"(?m)^host = .*", rf"\g<0>\n{tls}", recipe))
        client = f'client_id = "{self.provider.client.id}"'
        if self.provider.scopes:
            client += f"\nscopes = {list(self.provider.scopes)}"
        config = re.sub(r"client_id = .*", client, config).replace("oidc.secret", str(self.secret_file))
        self.cluster.restore_all()
        for instance in self.cluster:
            for each in (NO_BACKENDS, TLS_LISTENER + config):  # The first removes the previous test's state.
                instance.configure(each, self.cluster.members)
                assert instance.admin("/v1/config/reload", "POST").status == 200, instance.log()
        if '"oidc"' in recipe:
            secrets = [each.data_dir / "cookie.secret" for each in self.cluster]
            until(lambda: len({each.read_text() for each in secrets}) == 1, "one cookie secret")
        self.use(*self.cluster)

    @property
    def secret_file(self) -> Path:
        """The file with the client's secret."""
        return self.directory / "oidc.secret"

    def run_with_oauth2_proxy(self, *options: str) -> servers.Program:
        """Run that recipe, and return its oauth2-proxy. `options` override those in the guide."""
        redis = self._start(servers.redis(self.directory / "redis"))
        command = OAUTH2_PROXY_COMMAND.replace("\\\n", "").replace(":6379", f":{redis.port}")
        command = command.replace("oidc.secret", str(self.secret_file))
        words = [*shlex.split(command)[1:], f"--client-id={self.provider.client.id}", *options]
        environ = self.cluster["a"].environ
        service = self._start(servers.oauth2_proxy(self.directory / "oauth2-proxy", words, environ))
        self.run(OAUTH2_PROXY.replace(":4180", f":{service.port}"))
        return service

    def _start(self, server: servers.Program) -> servers.Program:
        self.stack.callback(server.kill)
        server.start()
        return server

    def use(self, *instances: Instance) -> None:
        """Make browsers reconnect, and send their connections to these instances in turn."""
        for host in HOSTS:
            self.network.route(host, *(each.port for each in instances))

    def restart(self) -> None:
        """Kill all instances, and start them again."""
        self.cluster.end()
        self.cluster.restore_all()

    def new_browser(self) -> Page:
        """Return a tab of a browser that has no cookies."""
        context = self.browser.new_context(ignore_https_errors=True, proxy={"server": self.network.url})
        self.stack.enter_context(closing(context))
        context.set_default_timeout(WAIT_TIMEOUT_S * 1000)
        return context.new_page()


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    options = ["--no-sandbox", "--disable-background-networking", "--disable-gpu"]
    with (
        sync_playwright() as playwright,
        closing(playwright.chromium.launch(executable_path=program("chromium"), args=options)) as made,
    ):
        yield made


@pytest.fixture(scope="module")
def network() -> Iterator[Network]:
    with running_network() as made:
        yield made


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, network: Network) -> Iterator[Cluster]:
    """Three instances with two workers each, which reach the provider through `network` and trust its CA."""
    directory = tmp_path_factory.mktemp("cluster")
    (directory / "ca.pem").write_bytes(PEM_FILES["ca"])
    proxy = dict.fromkeys(("HTTPS_PROXY", "https_proxy"), network.url)
    environ = {**proxy, "SSL_CERT_FILE": str(directory / "ca.pem")}
    with running(Cluster(directory, NO_BACKENDS, workers=2, environ=environ)) as made:
        yield made


@pytest.fixture(scope="module")
def gitea(tmp_path_factory: pytest.TempPathFactory) -> Iterator[servers.Gitea]:
    """One Gitea for all tests, because it takes seconds to set up."""
    made = servers.Gitea(tmp_path_factory.mktemp("gitea"))
    try:
        made.start()
        made.populate()
        yield made
    finally:
        made.kill()


@pytest.fixture(params=["oidc-provider", "gitea"])
def provider(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[servers.Provider]:
    with ExitStack() as stack:
        if request.param == "gitea":
            made = request.getfixturevalue("gitea")
        else:
            made = servers.NodeProvider(tmp_path / "provider")
            stack.callback(made.kill)
        made.start()  # An earlier test may have stopped Gitea.
        yield made


@pytest.fixture
def sso(
    tmp_path: Path, network: Network, provider: servers.Provider, browser: Browser, cluster: Cluster
) -> Iterator[Deployment]:
    network.route(servers.LOGIN_HOST, provider.port)
    with ExitStack() as stack:
        made = Deployment(tmp_path, stack, network, provider, browser, cluster)
        made.secret_file.write_text(provider.client.secret)
        yield made
