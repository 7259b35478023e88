"""Header plugins in a running daemon, as seen by clients and backends."""

import time
from base64 import b64encode
from pathlib import Path

import bcrypt
import pytest

from e2e.conftest import Make, Shared
from e2e.http.test_builtin_plugins import Recorder, clean, recording
from harness.daemons.daemon import Backend, Daemon, free_ports, until
from harness.example_plugin import install_maintenance_plugin

ASKED = "Access-Control-Request-Method"


def config_with(address: str, routes: dict[str, str], everywhere: str = "") -> str:
    """Return a config with a route for each path, using the given plugins."""
    text = f"[plugins]\nuse = [{everywhere}]\n" if everywhere else ""
    text += '[listener.web]\naddress = "127.0.0.1:{port}"\n[upstream.app]\n'
    text += f'backends = ["{address}"]\n'
    for path, plugins in routes.items():
        text += f'[route.{path.strip("/") or "rest"}]\npath = "{path}"\nupstream = "app"\n'
        text += f"plugins = [{plugins}]\n"
    return text


def test_plugins_set_paths_headers_and_request_ids(shared: Shared) -> None:
    with recording(Recorder(headers={"Server": "app"}, body=b"in")) as app:
        made = shared(
            config_with(
                app.address,
                {
                    "/api": '{ use = "rewrite", strip_prefix = "/api", add_prefix = "/v2" }',
                    "/old": '{ use = "redirect", match = "^/old(.*)", to = "/new\\\\1" }',
                    "/plain": '{ use = "redirect", https = true }',
                    "/fields": '{ use = "headers", request = { set = { X-Who = "{client}" } },'
                    ' response = { remove = "server", set = { X-Id = "{id}" } } }',
                },
                '{ use = "request_id", accept = true, format = "uuid" }',
            )
        )

        assert made.ask("/%61pi/x?y=1").status == 200
        assert app.asked[-1].path == "/v2/x?y=1"
        assert made.ask("/old/1").headers["Location"] == "/new/1"
        assert made.ask("/old//evil.example").headers["Location"] == "/new/evil.example"
        assert made.ask("/plain/a?b").headers["Location"] == "https://127.0.0.1/plain/a?b"
        response = made.ask("/fields", fields={"X-Request-ID": "mine-mine-mine", "X-Who": "me"})
        assert response.headers["X-Id"] == response.headers["X-Request-ID"] == "mine-mine-mine"
        assert "Server" not in response.headers
        assert app.asked[-1].headers.get_all("X-Who") == ["127.0.0.1"]
        assert app.asked[-1].headers.get_all("X-Request-ID") == ["mine-mine-mine"]
        assert len(made.ask("/nowhere").headers["X-Request-ID"]) == 36, "of a 404 too"
        clean(made)


def test_error_responses_get_browser_headers_too(shared: Shared) -> None:
    (closed_port,) = free_ports(1)
    with recording(Recorder(headers={"Access-Control-Allow-Origin": "*"}, body=b"in")) as app:
        cors = '{ use = "cors", origins = "https://a.example", credentials = true }'
        text = config_with(app.address, {"/": cors})
        text += f'[upstream.gone]\nbackends = ["127.0.0.1:{closed_port}"]\n'
        text += f'[route.gone]\npath = "/gone"\nupstream = "gone"\nplugins = [{cors}]\n'
        made = shared(text)
        friend, stranger = {"Origin": "https://a.example"}, {"Origin": "https://b.example"}

        preflight = made.ask("/", "OPTIONS", fields={**friend, ASKED: "PUT"})
        assert (preflight.status, app.asked) == (204, [])
        assert preflight.headers["Access-Control-Allow-Origin"] == "https://a.example"
        assert made.ask("/", "OPTIONS", fields={**stranger, ASKED: "PUT"}).status == 403
        for path, status in (("/", 200), ("/gone", 502)):
            response = made.ask(path, fields=friend)
            assert response.status == status
            assert response.headers.get_all("Access-Control-Allow-Origin") == ["https://a.example"]
            assert response.headers.get_all("Vary") == ["Origin"]
        response = made.ask("/", fields=stranger)
        assert response.headers.get_all("Access-Control-Allow-Origin") is None
        assert response.headers.get_all("Vary") == ["Origin"]
        clean(made)


def test_maintenance_blocking_and_fault_injection(daemon: Make, backends: list[Backend]) -> None:
    made = daemon("")
    switch = made.directory / "closed"
    made.write(
        config_with(
            backends[0].address,
            {
                "/shop": f'{{ use = "maintenance", flag_file = "{switch}", exempt_paths = "/shop/ok" }}',
                "/inside": '{ use = "ip_filter", deny = "127.0.0.0/8", status = 404 }',
                "/slow": '{ use = "fault", delay_share = "100%", delay = "300ms", abort = "100%" }',
                "/asked": '{ use = "fault", header = "x-fault" }',
            },
        )
        + install_maintenance_plugin(made.directory)
    )
    made.start()

    assert made.ask("/shop").status == 200
    switch.touch()
    until(lambda: [made.ask("/shop").status for _ in range(8)] == [503] * 8, "both to close")
    response = made.ask("/shop")
    assert (response.headers["Retry-After"], response.headers["Cache-Control"]) == ("60", "no-store")
    assert made.ask("/shop/ok").status == 200
    switch.unlink()
    until(lambda: [made.ask("/shop").status for _ in range(8)] == [200] * 8, "both to open")

    assert made.ask("/inside").status == 404
    began = time.monotonic()
    assert made.ask("/slow").status == 503
    assert time.monotonic() - began >= 0.3
    statuses = [made.ask("/asked", fields={"X-Fault": word}).status for word in ("abort", "no")]
    assert statuses == [503, 200]
    assert "maintenance: mode is on" in made.log()
    clean(made)


def cookie_from(made: Daemon) -> tuple[str, str]:
    response = made.ask("/")
    return response.text, response.headers["Set-Cookie"].partition(";")[0]


def test_client_sticks_to_its_backend(shared: Shared, backends: list[Backend]) -> None:
    addresses = ", ".join(f'"{backend.address}"' for backend in backends)
    text = (
        '[listener.web]\naddress = "127.0.0.1:{port}"\nupstream = "app"\n'
        f"[upstream.app]\nbackends = [{addresses}]\n"
        '[route.all]\nupstream = "app"\n'
        'plugins = [{ use = "sticky", secret = "a secret of some length" }]\n'
    )
    made = shared(text)
    cookies = dict(cookie_from(made) for _ in range(8))
    assert set(cookies) == {"a", "b"}
    for name, cookie in cookies.items():
        responses = [made.ask("/", fields={"Cookie": cookie}) for _ in range(12)]
        assert {response.text for response in responses} == {name}
        assert not any("Set-Cookie" in response.headers for response in responses)

    leaving = f"/v1/upstreams/app/backends/{backends[0].address}"
    done = made.admin(leaving, "PATCH", body={"state": "draining"})
    assert done.status == 200, done.text

    def moved() -> bool:
        response = made.ask("/", fields={"Cookie": cookies["a"]})
        return response.text == "b" and response.headers["Set-Cookie"].startswith(cookies["b"])

    until(moved, "another backend, and its cookie")
    clean(made)


@pytest.mark.parametrize(
    ("plugin", "message"),
    [
        ('{ use = "basic_auth", file = "/no/such/page" }', "/no/such/page cannot be read"),
        ('{ use = "redirect", to = "https://a.example{query}" }', "choose the host"),
        ('{ use = "headers", request = { set = { Host = "a" } } }', "Accord manages this header"),
    ],
)
def test_invalid_plugin_settings_fail_a_reload(
    shared: Shared, backends: list[Backend], plugin: str, message: str
) -> None:
    made = shared(config_with(backends[0].address, {"/": ""}))

    made.write(config_with(backends[0].address, {"/": plugin}))
    response = made.admin("/v1/config/reload", "POST", body={})

    assert response.status in (400, 409, 422)
    assert message in response.text
    assert "Traceback" not in response.text
    assert made.ask("/").status == 200, "the old one runs on"
    clean(made)


def test_access_log_has_the_verified_user_and_never_the_claimed_one(
    shared: Shared, backends: list[Backend], tmp_path: Path
) -> None:
    password = bcrypt.hashpw(b"secret", bcrypt.gensalt(4)).decode()
    auth = f'{{ use = "basic_auth", users = {{ alice = "{password}" }}, user_header = "x-user" }}'
    log = tmp_path / "access.log"
    made = shared(
        config_with(backends[0].address, {"/private": auth, "/public": ""})
        + f'[route.local]\npath = "/local"\nrespond.status = 204\nplugins = [{auth}]\n'
        + f'[access_log]\noutput = "{log}"\nformat = "{{path}} {{status}} {{user}} {{header:x-user}}"\n'
    )
    expected = []
    for path, credentials, logged in (
        ("/private", b"alice:secret", "200 alice alice"),
        ("/private", b"alice:guess", "401 - -"),
        ("/public", b"alice:secret", "200 - -"),
        ("/local", b"alice:secret", "204 alice alice"),
        ("/local", b"mallory:guess", "401 - -"),
    ):
        made.ask(
            path, fields={"Authorization": f"Basic {b64encode(credentials).decode()}", "X-User": "mallory"}
        )
        expected.append(f"{path} {logged}")

    until(lambda: log.read_text().count("\n") == len(expected), "a line for each request")
    assert sorted(log.read_text().splitlines()) == sorted(expected)
