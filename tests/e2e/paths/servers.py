"""
The real servers and frameworks that judge Accord's readings of a path.

Each one serves the same pages, with its default handling of paths: either from the directory `site`, or
with a route for each entry of `pages.json`. To add a server, add an entry to `SERVERS`, and its
packages to the `frameworks` and `integration` groups in packaging/install_packages.sh.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import unquote

from harness.daemons.daemon import ROOT, free_ports
from harness.daemons.programs import TEMPORARY
from harness.needs import program
from harness.wire.reference_proxies import running

APPS = Path(__file__).with_name("apps")
FRAMEWORKS = ROOT / "out/frameworks/bin"
GO = ROOT / "out/go/bin/go"
TOMCAT = "/usr/share/java/tomcat10-embed-core.jar:/usr/share/java/tomcat10-annotations-api.jar"


def content(page: str) -> str:
    """Return the body of a page. An error page that quotes the request cannot contain it."""
    return f"content-{page.encode().hex()}-end"


@dataclass(frozen=True)
class Launch:
    """What a server needs in order to start: its port, its working directory and its pages."""

    port: int
    directory: Path
    pages: dict[str, str]  # Maps each decoded path to its body.

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def site(self) -> Path:
        return self.directory / "site"

    def write(self, name: str, text: str) -> str:
        """Write a file into the working directory, and return its path."""
        (self.directory / name).write_text(text)
        return str(self.directory / name)


@dataclass(frozen=True)
class RealServer:
    """
    A server in one configuration.

    Attributes:
        command: Prepares the server's files, and returns the command that runs it in the foreground.
        needs: The programs that it needs.
        has_page: Returns whether the server is given a page.
    """

    command: Callable[[Launch], list[str]]
    needs: tuple[str, ...] = ()
    has_page: Callable[[str], bool] = bool

    @contextmanager
    def serving(self, pages: Iterable[str]) -> Iterator[int]:
        """Serve these pages during the block, and yield the port."""
        # Apache gives up root, so it could not read pytest's temporary directories.
        with TemporaryDirectory() as name:
            [port] = free_ports(1)
            launch = Launch(port, Path(name), {unquote(page): content(page) for page in pages})
            launch.directory.chmod(0o755)
            launch.write("pages.json", json.dumps(launch.pages, ensure_ascii=False))
            for page, body in launch.pages.items():
                file = launch.site / (page[1:] + ("index.html" if page.endswith("/") else ""))
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_text(body)
            with running(self.command(launch), port, launch.directory):
                yield port


def is_file(page: str) -> bool:
    return not page.endswith("/")


def http_server(launch: Launch) -> list[str]:
    return [sys.executable, "-m", "http.server", "-b", "127.0.0.1", "-d", "site", str(launch.port)]


def php(launch: Launch) -> list[str]:
    return [program("php"), "-n", "-S", launch.address, "-t", "site"]


def _nginx(launch: Launch, settings: str) -> list[str]:
    paths = "".join(f"{kind}_temp_path {kind};" for kind in TEMPORARY)
    config = f"""daemon off; master_process off; pid nginx.pid; error_log stderr crit; events {{}}
        http {{ {paths} access_log off; server {{ listen {launch.address}; {settings} }} }}"""
    return [program("nginx"), "-p", str(launch.directory), "-c", launch.write("nginx.conf", config)]


def nginx_files(launch: Launch) -> list[str]:
    return _nginx(launch, "root site;")


def nginx_locations(launch: Launch) -> list[str]:
    """Use the form of `location` that ignores letter case."""
    locations = [
        rf'location ~* "^\Q{page}\E$" {{ return 200 {body}; }}' for page, body in launch.pages.items()
    ]
    return _nginx(launch, "\n".join(locations))


def apache(launch: Launch) -> list[str]:
    modules = [
        f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so"
        for name in ("mpm_event", "authz_core", "dir")
    ]
    settings = [
        f"Listen {launch.address}", "ServerName localhost", "User nobody", "Group nogroup",
        "PidFile httpd.pid", "ErrorLog error.log", f"DocumentRoot {launch.site}",
    ]  # fmt: skip
    config = launch.write("httpd.conf", "\n".join([*modules, *settings, ""]))
    return [program("apache2"), "-d", str(launch.directory), "-f", config, "-DFOREGROUND"]


def lighttpd(launch: Launch) -> list[str]:
    config = f"""server.bind = "127.0.0.1"
        server.port = {launch.port}
        server.document-root = "{launch.site}"
        index-file.names = ("index.html")
        """
    return [program("lighttpd"), "-D", "-f", launch.write("lighttpd.conf", config)]


def _caddy(launch: Launch, settings: str) -> list[str]:
    config = f"{{\nadmin off\n}}\n:{launch.port} {{\nbind 127.0.0.1\n{settings}\n}}\n"
    homes = [f"XDG_{kind}_HOME={launch.directory}" for kind in ("CONFIG", "DATA")]
    return ["env", *homes, program("caddy"), "run", "--config", launch.write("Caddyfile", config)]


def caddy_files(launch: Launch) -> list[str]:
    return _caddy(launch, "root * site\nfile_server")


def caddy_routes(launch: Launch) -> list[str]:
    return _caddy(launch, "\n".join(f"respond {page} {body}" for page, body in launch.pages.items()))


def express(mode: str) -> RealServer:
    modules = f"NODE_PATH={ROOT}/out/express/node_modules"
    return RealServer(
        lambda launch: ["env", modules, program("node"), f"{APPS}/express_app.js", mode, str(launch.port)],
        ("node",),
    )


def tomcat(mode: str) -> RealServer:
    return RealServer(
        lambda launch: [program("java"), "-cp", TOMCAT, f"{APPS}/TomcatApp.java", mode, str(launch.port)],
        ("java",),
    )


def go(mode: str) -> RealServer:
    def command(launch: Launch) -> list[str]:
        binary = str(launch.directory / "app")
        subprocess.run(["env", "CGO_ENABLED=0", GO, "build", "-o", binary, APPS / "go_app.go"], check=True)
        return [binary, mode, launch.address]

    return RealServer(command, (str(GO),))


def python_app(server: str, app: str, has_page: Callable[[str], bool] = bool) -> RealServer:
    """Return an application in `apps`, such as `flask_app:routes`, on gunicorn, uvicorn or Werkzeug."""

    def command(launch: Launch) -> list[str]:
        options = {
            "gunicorn": ["--bind", launch.address, app],
            "uvicorn": ["--port", str(launch.port), "--no-access-log", app],
            "flask": ["--app", app, "run", "--port", str(launch.port)],
        }
        return ["env", f"PYTHONPATH={APPS}", str(FRAMEWORKS / server), *options[server]]

    return RealServer(command, (str(FRAMEWORKS / server),), has_page)


SERVERS = {
    "http.server": RealServer(http_server),
    "nginx-files": RealServer(nginx_files, ("nginx",)),
    "nginx-locations": RealServer(nginx_locations, ("nginx",)),
    # It gets only the scripts. Unlike a production server, it falls back to any file above a missing one.
    "php": RealServer(php, ("php",), lambda page: page.endswith(".php")),
    "apache": RealServer(apache, ("apache2",)),
    # It ignores the path after a file's name, which Accord can recognise only by its extension.
    "lighttpd": RealServer(lighttpd, ("lighttpd",), lambda page: page.endswith(("/", ".sql", ".php"))),
    "caddy-files": RealServer(caddy_files, ("caddy",)),
    "caddy-routes": RealServer(caddy_routes, ("caddy",)),
    "express-files": express("files"),
    "express-routes": express("routes"),
    "tomcat-files": tomcat("files"),
    "tomcat-servlets": tomcat("routes"),
    "go-fileserver": go("files"),
    "go-servemux": go("routes"),
    "flask-files": python_app("gunicorn", "flask_app:files", is_file),
    "flask-routes": python_app("flask", "flask_app:routes"),
    "django-files": python_app("gunicorn", "django_app:files()", is_file),
    "django-routes": python_app("gunicorn", "django_app:routes()"),
    "starlette-files": python_app("uvicorn", "starlette_app:files"),
    "starlette-routes": python_app("uvicorn", "starlette_app:routes"),
}
