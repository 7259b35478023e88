"""Warnings about guards that can be bypassed, where nginx would also cover `/admin.php`."""

import pytest

from config.harness import SMALLEST, ConfigDir

IP = 'plugins = [{ use = "ip_filter", allow = "10.0.0.0/8" }]'
REST = "[route.rest]\npath = '/'\nupstream = 'app'"
OTHER = "[upstream.other]\nbackends = ['127.0.0.1:9']\n"


@pytest.mark.parametrize(
    ("guarded", "rest", "message"),
    [
        ("path = '/admin'", REST, 'add "~^/admin" to its path'),
        ("path = ['/x/', '/v1.0/admin']", REST, 'add "~^/v1[.]0/admin" to its path'),
        ("path = '/admin'", "", "the listener forwards that"),
        ("path = '/a/admin'", REST.replace("'/'", "'/a/'"), "protect route.rest too"),
        ("path = '/admin'\nhost = '*.example'", REST, "route.rest forwards that"),
        ("path = '/admin'", f'{REST}\nplugins = ["request_id"]', "route.rest forwards that"),
        ("path = '/admin'", REST.replace("'app'", "{ app = '50%', other = '50%' }"), "route.rest"),
    ],
)
def test_bypassable_guard_causes_a_warning(workdir: ConfigDir, guarded: str, rest: str, message: str) -> None:
    config = f"[route.admin]\n{guarded}\nupstream = 'app'\n{IP}\n{rest}\n"
    other = OTHER if "other" in rest else ""

    [warning] = workdir.load(SMALLEST + other + config).warnings

    assert warning.startswith("route.admin: ip_filter protects ")
    assert 'unlike in nginx, not "' in warning
    assert '/admin.php": ' in warning
    assert message in warning


@pytest.mark.parametrize(
    ("guarded", "rest"),
    [
        ("path = '/admin/'", REST),
        ("path = '=/admin'", REST),
        ("path = '/wp-login.php'", REST),
        ("path = ['/admin', '~^/admin']", REST),
        ("path = '/admin'", REST.replace("'app'", "'other'")),
        ("path = '/admin'", f"{REST}\n{IP}"),
        ("path = '/admin'", REST.replace("'/'", "'~[.]php$'")),
        ("path = '/admin'", REST.replace("'/'", "'/admin.php'")),
        ("path = '/admin'\nhost = 'a.example'", "[route.rest]\nrespond.status = 404"),
        ("path = '/'", REST.replace("'/'", "'/open'\nskip = 'ip_filter'")),
        ("", REST.replace("'/'", "'/open'\nskip = 'ip_filter'")),
    ],
)
def test_safe_configs_cause_no_warning(workdir: ConfigDir, guarded: str, rest: str) -> None:
    config = f"[route.admin]\n{guarded}\nupstream = 'app'\n{IP}\n{rest}\n"
    warnings = workdir.load(SMALLEST + OTHER + config).warnings
    assert not [each for each in warnings if "nginx" in each]


def test_listener_and_global_guards_cover_every_route(workdir: ConfigDir) -> None:
    config = f"[route.admin]\npath = '/admin'\nupstream = 'app'\n{IP}\n{REST}\n"
    own = SMALLEST.replace('upstream = "app"', f'upstream = "app"\n{IP}')
    assert workdir.load(own + config).warnings == ()
    shared = f"[plugins]\n{IP.replace('plugins', 'use')}\n"
    assert workdir.load(SMALLEST + config + shared).warnings == ()


@pytest.mark.parametrize(
    ("guarded", "rest", "is_warned"),
    [
        (f"method = ['PUT', 'MOVE']\npath = '/'\nupstream = 'app'\n{IP}", REST, True),
        (f"method = ['PUT', 'MOVE']\npath = '/a/'\nhost = '*.a'\nupstream = 'app'\n{IP}", REST, True),
        (f"method = ['PUT', 'MOVE']\npath = '~^/a'\nupstream = 'app'\n{IP}", REST, True),
        ("method = 'PUT'\nrespond.status = 403", REST, True),
        (f"method = ['PUT', 'POST']\npath = '/'\nupstream = 'app'\n{IP}", REST, False),
        (f"method = 'PUT'\nupstream = 'app'\n{IP}", f"{REST}\n{IP}", False),
        (f"method = 'PUT'\nupstream = 'app'\n{IP}", f"{REST}\nmethod = 'GET'", False),
        (f"method = 'PUT'\npath = '/'\nupstream = 'other'\n{IP}", f"{REST}\n{OTHER}", False),
        ("method = 'TRACE'\nrespond.status = 403", REST, False),
    ],
)
def test_guard_that_a_method_override_avoids_causes_a_warning(
    workdir: ConfigDir, guarded: str, rest: str, is_warned: bool
) -> None:
    warnings = workdir.load(f"{SMALLEST}[route.write]\n{guarded}\n{rest}\n").warnings

    assert any(each.startswith("route.write restricts PUT but not POST") for each in warnings) is is_warned


@pytest.mark.parametrize("setting", ["deny = '192.0.2.1'", "deny_file = 'list'", "allow_file = 'list'"])
def test_a_filter_that_admits_strangers_does_not_hide_a_bypass(workdir: ConfigDir, setting: str) -> None:
    (workdir.path / "list").write_text("192.0.2.1\n")
    shared = f"[plugins]\nuse = [{{ use = 'ip_filter', {setting} }}]\n"
    config = f"[route.admin]\npath = '/admin'\nupstream = 'app'\n{IP}\n{REST}\n"

    [warning] = workdir.load(SMALLEST + config + shared).warnings

    assert 'not "/admin.php"' in warning
