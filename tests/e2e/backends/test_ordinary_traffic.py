"""
Without faults, neither a container's name nor a cache makes a real application server lose more requests.

The servers end their connections in different ways. uWSGI closes each one without saying so, gunicorn's
default workers announce it, its threads and Node.js keep connections open, and PHP-FPM uses FastCGI.
"""

import http.client
import itertools
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, ask, free_ports, kill_process_group, until
from harness.daemons.php_fpm import php_pool, write_tree
from harness.dns_server import DnsServer
from harness.needs import program
from lb.discovery.container_names import DOCKER_RESOLVER, DOCKER_TTL_S

pytestmark = [pytest.mark.needs("uwsgi", "node", "php-fpm"), pytest.mark.heavy, pytest.mark.slow]

# Each application reads the request's body, and returns as many bytes as the path's first segment says.
# The query is the response's Cache-Control.
APPLICATIONS = {
    "app.py": """\
import time

def application(environ, start_response):
    environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
    size = environ["PATH_INFO"].split("/")[1]
    headers = [("Content-Length", size), ("ETag", '"1"'), ("Cache-Control", environ["QUERY_STRING"])]
    start_response("200 OK", headers)
    yield b"x" * int(size)
    time.sleep(0.002)  # A framework cleans up after its response, and only then does uWSGI close.
""",
    "app.js": """\
require("http").createServer((request, response) => request.resume().on("end", () => {
  const [path, query] = request.url.split("?"), size = Number(path.split("/")[1]);
  response.writeHead(200, {"Content-Length": size, "ETag": '"1"', "Cache-Control": query});
  response.end(Buffer.alloc(size, "x"));
})).listen(process.argv[2], "127.0.0.1");
""",
    "www/index.php": """\
<?php
$size = (int) explode("/", $_SERVER["REQUEST_URI"])[1];
header("Content-Length: $size");
header('ETag: "1"');
header("Cache-Control: " . $_SERVER["QUERY_STRING"]);
echo str_repeat("x", $size);
""",
}
COMMANDS = {
    "uwsgi": "uwsgi --plugin python3 --http-socket 127.0.0.1:{port} --wsgi-file app.py --processes 2",
    "gunicorn": "python -m gunicorn --bind 127.0.0.1:{port} --workers 2 app",
    "gunicorn-threads": "python -m gunicorn --bind 127.0.0.1:{port} --threads 4 app",
    "node": "node app.js {port}",
}
SERVERS = [*COMMANDS, "php-fpm"]
PLAIN = "address"
SITES = {  # The host of each site's backend, and whether the site has a cache.
    PLAIN: ("127.0.0.1", False),
    "container": ("app", False),
    "cached": ("127.0.0.1", True),
    "cached-container": ("app", True),
}
SMALL, LARGE = 2000, 1_200_000  # Clients follow the large body while it is written to the disk.
REQUESTS = {1: 60, 16: 20}  # For each client, by the number of clients.
# On a busy machine, uWSGI can close a connection so late that any site loses a request. A fault loses
# requests in every round.
ROUNDS_MAX = 3
_rounds = itertools.count()


def start_server(name: str, directory: Path, stack: ExitStack) -> int:
    """Run a server until `stack` is closed, and return its port."""
    if name == "php-fpm":
        return int(stack.enter_context(php_pool(directory / "fpm")).address.rpartition(":")[2])
    [port] = free_ports(1)
    first, *words = COMMANDS[name].format(port=port).split()
    command = [sys.executable if first == "python" else program(first), *words]
    output = subprocess.DEVNULL
    process = subprocess.Popen(command, cwd=directory, stdout=output, stderr=output, start_new_session=True)
    stack.callback(kill_process_group, process)
    until(lambda: ask(port, "/1/?private").text == "x", f"a response from {name}")
    return port


@pytest.fixture(scope="module", params=SERVERS)
def instance(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    """An instance with the `SITES` of one server, and a resolver that answers like Docker's."""
    directory = write_tree(tmp_path_factory.mktemp("traffic"), APPLICATIONS)
    with ExitStack() as stack:
        dns = stack.enter_context(DnsServer(DOCKER_TTL_S, (DOCKER_RESOLVER, 0)))
        dns.records["app.", "A"] = ["127.0.0.1"]
        port = start_server(request.param, directory, stack)
        config = '[listener.web]\naddress = "127.0.0.1:{port}"\n[cache]\ndisk = "256MiB"\n'
        for name, (host, has_cache) in SITES.items():
            config += f'[site.{name}]\nhost = "{name}.test"\ntls = false\nbackends = "{host}:{port}"\n'
            config += "cache = true\n" if has_cache else ""
            if request.param == "php-fpm":
                config += f'protocol = "fastcgi"\nfiles = "{directory}/www"\n'
        settings = f'resolver = "{dns.address}"\ncache_dir = "{directory}/cache"'
        daemon = Daemon(directory / "lb", config, workers=1, node=settings)
        stack.callback(daemon.end)
        daemon.start()
        for name in SITES:  # The worker learns how the server ends its connections.
            send_traffic(daemon, name, "GET", 16)
        replies = [daemon.ask("/1/?max-age=60", fields={"Host": "cached.test"}) for _ in range(2)]
        assert "; hit" in replies[1].headers["Cache-Status"]
        yield daemon


def send_traffic(daemon: Daemon, site: str, method: str, clients: int) -> Counter[str]:
    """Let all clients request the same new URLs. Return the number of lost requests for each symptom."""
    prefix = next(_rounds)

    def run_client(_: int) -> list[str]:
        symptoms = []
        with closing(http.client.HTTPConnection("127.0.0.1", daemon.port, WAIT_TIMEOUT_S)) as connection:
            for number in range(REQUESTS[clients]):
                size = LARGE if method == "GET" and number % 20 == 10 else SMALL
                target = f"/{size}/{prefix}/{number // 4}?{'private' if number % 2 else 'max-age=60'}"
                body = b"a=b" if method == "POST" else None
                try:
                    connection.request(method, target, body, {"Host": f"{site}.test"})
                    response = connection.getresponse()
                    if (response.read(), response.status) != (b"x" * size, 200):
                        symptoms.append(f"status {response.status}")
                except (OSError, http.client.HTTPException) as error:
                    symptoms.append(type(error).__name__)
                    connection.close()
        return symptoms

    with ThreadPoolExecutor(clients) as pool:
        return Counter(itertools.chain.from_iterable(pool.map(run_client, range(clients))))


@pytest.mark.parametrize("clients", REQUESTS)
@pytest.mark.parametrize("method", ["GET", "POST"])
def test_no_site_loses_more_requests_than_the_plain_one(instance: Daemon, method: str, clients: int) -> None:
    worse = [name for name in SITES if name != PLAIN]
    rounds: list[dict[str, Counter[str]]] = []
    while worse and len(rounds) < ROUNDS_MAX:
        lost = {name: send_traffic(instance, name, method, clients) for name in (PLAIN, *worse)}
        rounds.append(lost)
        assert lost[PLAIN].total() < clients * REQUESTS[clients] / 20, f"the server is failing: {lost}"
        worse = [name for name in worse if lost[name].total() > lost[PLAIN].total()]

    assert not worse, rounds
