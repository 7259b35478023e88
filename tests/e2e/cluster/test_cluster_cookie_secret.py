"""The generated cookie secret: one session on all instances, over restarts, until it is replaced."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from e2e.conftest import Make, MakeGroup
from harness.daemons.daemon import Backend, Daemon, until
from harness.daemons.programs import lb
from harness.sso import running_provider
from lb.errors import ExitCode

HOST = "wiki.example.com"


@pytest.fixture
def issuer() -> Iterator[str]:
    with running_provider() as provider:
        yield provider.url


def config_with(issuer: str, backend: Backend, settings: str = "") -> str:
    return f"""
[listener.web]
address = "127.0.0.1:{{port}}"
[site.wiki]
host = "{HOST}"
tls = false
backends = "{backend.address}"
plugins = {{ use = "oidc", allow.sub = "u1", issuer = "{issuer}", client_id = "wiki"{settings} }}
"""


def log_in(first: Daemon, second: Daemon) -> str:
    """Begin a login on one instance, finish it on another, and return the session's Cookie header."""
    begun = first.ask(fields={"Host": HOST, "Accept": "text/html"})
    asked = {name: value for name, [value] in parse_qs(urlsplit(begun.headers["Location"]).query).items()}
    fields = {"Host": HOST, "Cookie": begun.headers["Set-Cookie"]}
    done = second.ask(f"/-/login?code=wiki+{asked['nonce']}&state={asked['state']}", fields=fields)
    assert done.headers["Location"] == f"http://{HOST}/", done.text
    return "; ".join(line.partition(";")[0] for line in done.headers.get_all("Set-Cookie", []))


def accepts(instance: Daemon, cookie: str) -> bool:
    return instance.ask(fields={"Host": HOST, "Cookie": cookie}).status == 200


def secret_of(instance: Daemon) -> str:
    path = instance.data_dir / "cookie.secret"
    until(path.exists, "the secret is stored")
    assert path.stat().st_mode & 0o777 == 0o600
    return path.read_text().split()[-1]


def test_cluster_shares_the_secret_until_it_is_replaced(
    group: MakeGroup, issuer: str, backends: list[Backend]
) -> None:
    cluster = group(config_with(issuer, backends[0])).start()
    a, b, c = cluster
    until(lambda: len({secret_of(each) for each in cluster}) == 1, "all members have one secret")
    secret, session = secret_of(a), log_in(a, b)
    assert all(accepts(each, session) for each in cluster)

    # A member with a new disk creates a secret, which must not replace the cluster's.
    c.stop()
    (c.data_dir / "cookie.secret").unlink()
    cluster.restore_all()
    until(partial(accepts, c, session), "the member has adopted the secret")
    assert {secret_of(a), secret_of(b)} == {secret}

    c.end()
    replaced = lb(b, "cluster", "replace-cookie-secret", "--yes")
    assert replaced.status == ExitCode.UNCONFIRMED
    assert "not confirmed by c (out of contact)" in replaced.err
    assert not accepts(a, session)
    assert not accepts(b, session)
    new_session = log_in(b, a)
    cluster.restore_all()
    until(partial(accepts, c, new_session), "the member has caught up")
    assert not accepts(c, session)

    for each in cluster:
        paths = ("/v1/status", "/v1/config", "/v1/cluster", "/v1/cluster/backup", "/v1/certificates/backup")
        files = [path for path in each.data_dir.rglob("*") if path.is_file() and path.name != "cookie.secret"]
        seen = [each.log().encode(), *(each.admin(path).body for path in paths), *map(Path.read_bytes, files)]
        assert not [text for text in seen if secret.encode() in text or secret_of(a).encode() in text]


def test_secret_survives_a_restart_and_a_restore_but_not_a_replacement(
    daemon: Make, issuer: str, backends: list[Backend], tmp_path: Path
) -> None:
    config, file = config_with(issuer, backends[0]), tmp_path / "backup.json"
    old = daemon(config, "old", workers=1, token="t" * 32).start()
    session, secret = log_in(old, old), secret_of(old)
    assert lb(old, "backup", str(file), config=False).status == 0
    assert secret not in file.read_text(), "a backup over TCP has no private keys"
    assert lb(old, "backup", str(file), local=True).status == 0
    old.end()
    assert accepts(old.start(), session)
    old.end()

    new = daemon(config, "new").start()
    assert not accepts(new, session)
    assert "restored the cookie secret" in lb(new, "restore", str(file), "--yes", local=True).err
    assert accepts(new, session)
    assert lb(new, "cluster", "replace-cookie-secret", "--yes").status == 0
    assert not accepts(new, session)
    assert lb(new, "restore", str(file), "--yes", local=True).status == 0
    assert not accepts(new, session)

    new.write(config_with(issuer, backends[0], f', cookie_secret = "{"s" * 32}"'))
    assert new.admin("/v1/config/reload", "POST").status == 200
    assert "no session would end" in lb(new, "cluster", "replace-cookie-secret", "--yes").err
