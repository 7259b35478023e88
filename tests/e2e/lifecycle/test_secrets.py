"""With a marker in every secret, no command, response or log may show it, even on errors."""

import itertools
from collections.abc import Callable, Iterable, Iterator

import pytest
from click.testing import CliRunner

from harness.daemons.daemon import Daemon, child_pids, command_line, free_ports, until
from lb.admin.server import all_operations
from lb.cli.root import lb

MARK = "DoNotShow"
HASH = "$2b$04$" + f"{MARK:a<53}"
_numbers = itertools.count()


def secret() -> str:
    return f"{MARK}{next(_numbers):02}-0123456789"


ADMIN = secret()
(GROUP,) = free_ports(1)
LINES = [  # Each line has at least one secret, and one has a plugin with two.
    f'tokens = [{{ name = "ops", token = "{ADMIN}", role = "admin" }},'
    f' {{ name = "board", token = "{secret()}", role = "read" }}]  # It was {secret()}',
    "[log]",
    'level = "debug"',
    "[cluster]",
    f'address = "127.0.0.1:{GROUP}"',
    f'members = {{ a = "127.0.0.1:{GROUP}" }}',
    f'secret = """{secret()}\n{secret()}"""',
    "[acme]",
    f'directory = "https://ops:{secret()}@127.0.0.1:1/"',
    f'secret = "{secret()}"',
    f'eab_id = "x"\neab_key = "{secret()}"',
    "[acme_dns]",
    f'provider = "cloudflare"\ntoken = "{secret()}"',
    "[upstream.app]",
    'backends = ["127.0.0.1:9"]',
    "[listener.web]",
    'address = "127.0.0.1:{port}"',
    "[plugins]",
    "use = [",
    f'{{ use = "sticky", secret = ["{secret()}", "{secret()}"] }},',
    f'{{ use = "headers", request = {{ set = {{ Authorization = "{secret()}" }} }} }},',
    "]",
    "[route.password]",
    'path = "/password/"\nupstream = "app"\nskip = "jwt"',
    f'plugins = {{ use = "basic_auth", users = {{ a = "{HASH}" }} }}',
    "[route.token]",
    'upstream = "app"',
    f'plugins = {{ use = "jwt", algorithms = ["HS256"], secret = "{secret()}-{secret()}" }}',
]
# Mistakes that a person or a template might make.
WRONG: dict[str, Callable[[str], str]] = {
    "an invalid key": lambda line: line.replace("{ ", "{ zzz = 1, ") if "{ " in line else f"zz{line}",
    "no quotes": lambda line: line.replace('"', ""),
    "a quote too few": lambda line: line[: line.rindex('"')] + line[line.rindex('"') + 1 :],
    "a number in place of text": lambda line: line.replace('= "', "= 17, = ", 1),
    "a control character": lambda line: line.replace(MARK, f"{MARK}\\u0007"),
    "an invalid variable": lambda line: line.replace(MARK, f"{MARK}${{{MARK}"),
}


def config(lines: list[str]) -> str:
    return "\n".join(lines) + "\n"


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    made = Daemon(tmp_path_factory.mktemp("secrets"), config(LINES), workers=1)
    made.launch()  # Readiness cannot be queried without a token.
    try:
        until(lambda: made.admin("/readyz", fields=bearer()).status, made.log)
        yield made
    finally:
        made.end()


def bearer() -> dict[str, str]:
    return {"Authorization": f"Bearer {ADMIN}"}


def typed(daemon: Daemon, *words: str) -> tuple[str, str]:
    """Run a command; return its name and what it prints."""
    done = CliRunner().invoke(lb, [*words, "-c", str(daemon.path)], env={"LB_TOKEN": ADMIN})
    return f"lb {words}", done.output


def commands(daemon: Daemon) -> Iterator[tuple[str, str]]:
    """Run the commands that read a config file or the instance's view of it."""
    ours = ("check", "config show", "config diff", "plugin list")
    for words in (*ours, "status", "cluster status", "rollout status", "explain GET http://a/"):
        yield typed(daemon, *words.split())


def answers(daemon: Daemon) -> Iterator[tuple[str, str]]:
    """Query all readable endpoints. Backups must contain rollout texts to restore them."""
    for row in all_operations():
        if row.method == "GET" and row.path not in ("/v1/events", "/v1/cluster/backup"):
            target = row.path.replace("{upstream}", "app").replace("{backend}", "127.0.0.1:9")
            yield f"GET {row.path}", daemon.admin(target, fields=bearer()).text


def shown(found: Iterable[tuple[str, str]]) -> list[str]:
    """Return each occurrence of the marker with its context."""
    return [
        f"{where}: ...{text[max(0, text.index(MARK) - 150) :][:200]}" for where, text in found if MARK in text
    ]


def test_a_good_config_shows_no_secret(daemon: Daemon) -> None:
    wrong = shown(itertools.chain(answers(daemon), commands(daemon)))
    for pid in (daemon.supervisor, *child_pids(daemon.supervisor)):
        wrong += shown([("a process list", command_line(pid))])

    assert wrong == []
    assert MARK not in daemon.log()


@pytest.mark.heavy
@pytest.mark.parametrize("how", WRONG)
def test_a_broken_config_shows_no_secret(daemon: Daemon, how: str) -> None:
    wrong, refused = [], 0
    for number, line in enumerate(LINES):
        if MARK not in line:
            continue
        daemon.write(config([*LINES[:number], WRONG[how](line), *LINES[number + 1 :]]))
        response = daemon.admin("/v1/config/reload", "POST", body={}, fields=bearer())
        refused += response.status == 422
        wrong += shown([(f"the response, line {number}", response.text)])
    wrong += shown(commands(daemon))
    wrong += shown([("GET /v1/status", daemon.admin("/v1/status", fields=bearer()).text)])

    assert refused > 5, "these are mistakes"
    assert wrong == []
    assert MARK not in daemon.log()


def test_a_rollout_shows_no_secret(daemon: Daemon) -> None:
    """Covers rejected and active rollouts. Runs last, since a rollout overrides the files."""
    daemon.write(config(LINES))
    offered = daemon.directory / "new.toml"
    (number,) = (at for at, line in enumerate(LINES) if 'use = "jwt"' in line)
    mistakes: list[Callable[[str], str]] = [*WRONG.values(), str]
    for mistake in mistakes:
        text = "[admin]\n" + config([*LINES[:number], mistake(LINES[number]), *LINES[number + 1 :]])
        offered.write_text(text.replace("{port}", str(daemon.port)))
        assert shown([typed(daemon, "rollout", "apply", str(offered))]) == []

    assert daemon.admin("/v1/rollouts", fields=bearer()).json()["active"]
    assert shown(itertools.chain(answers(daemon), commands(daemon))) == []
    assert MARK not in daemon.log()
