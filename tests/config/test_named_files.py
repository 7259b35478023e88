"""`lb check` promptly reports an unusable file path in the config, whatever it points to."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from config.harness import ConfigDir

pytestmark = pytest.mark.usefixtures("maintenance_plugin")

NAMED = {
    "include": 'include = "{file}"',
    "admin.tokens": '[admin]\ntokens = {{ name = "ops", role = "read", token_file = "{file}" }}',
    "admin.tls": '[admin]\ntls = {{ cert = "{file}", key = "{file}" }}',
    "admin.client_ca": ('[admin]\ntls = {{ cert = "{file}", key = "{file}" }}\nclient_ca = "{file}"'),
    "cluster.secret_file": '{group}secret_file = "{file}"',
    "cluster.tls": '{group}tls = {{ cert = "{file}", key = "{file}", ca = "{file}" }}',
    "cluster.store_password_file": '{group}{store}store_password_file = "{file}"',
    "cluster.store_tls": '{group}{store}store_tls = {{ ca = "{file}" }}',
    "listener.tls": '[listener.b]\naddress = ":2"\ntls = {{ cert = "{file}", key = "{file}" }}',
    "listener.error_pages": '[listener.b]\naddress = ":2"\nerror_pages = {{ 502 = "{file}" }}',
    "upstream.tls.ca": '[upstream.b]\nbackends = "https://b:1"\ntls = {{ ca = "{file}" }}',
    "plugins.dirs": '[plugins]\ndirs = "{file}"',
    "a plugin's page": '[plugins]\nuse = {{ use = "maintenance", page = "{file}" }}',
    "a plugin's keys": ('[plugins]\nuse = {{ use = "jwt", algorithms = "RS256", jwks_file = "{file}" }}'),
    "a plugin's users": '[plugins]\nuse = {{ use = "basic_auth", file = "{file}" }}',
}
STORE = f'secret = "{"0f" * 16}"\nstore = "etcd://lb@127.0.0.1"\n'
GROUP = '[instance]\nname = "a"\n[cluster]\naddress = "127.0.0.1:9"\nmembers = {{ a = "127.0.0.1:9" }}\n'
REST = '\n[listener.a]\naddress = ":1"\nupstream = "a"\n[upstream.a]\nbackends = "a:1"\n'


def endless(path: Path) -> None:
    with path.open("wb") as file:
        file.truncate(1 << 40)


KINDS: dict[str, Callable[[Path], None]] = {
    "pipe": os.mkfifo,
    "device": lambda path: path.symlink_to("/dev/zero"),
    "folder": Path.mkdir,
    "endless": endless,
}


@pytest.mark.parametrize(
    ("key", "kind"),
    [(key, kind) for key in NAMED for kind in KINDS if (key, kind) != ("plugins.dirs", "folder")],
)
def test_path_to_an_unusable_file_is_reported(workdir: ConfigDir, key: str, kind: str) -> None:
    file = workdir.path / "odd"
    KINDS[kind](file)
    text = NAMED[key].replace("{group}", GROUP).replace("{store}", STORE)

    problems = workdir.errors(text.format(file=file) + REST)

    assert str(file) in f"{problems[0].file} {problems[0].message}"
