"""Human-readable descriptions of config changes."""

import pytest

from config.harness import SMALLEST, ConfigDir
from lb.config.display.diff import diff

ROUTE = '[route.a]\nupstream = "app"\n'


@pytest.mark.parametrize(
    ("before", "after", "changed"),
    [
        ("", "", []),
        ("", ROUTE, ["route.a added"]),
        (ROUTE, "", ["route.a removed"]),
        (ROUTE, ROUTE + 'path = "/v1"\n', ['route.a.path [] -> ["/v1"]']),
        (ROUTE + 'path = "/v1"\n', ROUTE, ['route.a.path ["/v1"] -> []']),
        (ROUTE, "[route.a]\nupstream = { app = '100%' }", ['route.a.upstream "app" -> { app = "100%" }']),
        (
            "[upstream.b]\n",
            "[upstream.b]\npanic_threshold = '50%'",
            ['upstream.b.panic_threshold "30%" -> "50%"'],
        ),
        (
            "[upstream.b]\n",
            "[upstream.b]\nhealth = { path = '/h' }\nretries.attempts = 3",
            [None, "upstream.b.retries.attempts 2 -> 3"],
        ),
        (
            "[upstream.b]\nbackends = ['a:1', 'b:1', { address = 'c:1', name = 'n' }]",
            "[upstream.b]\nbackends = ['a:1', { address = 'c:2', name = 'n', weight = 3 }, 'd:1']",
            [
                "upstream.b.backends - b:1",
                'upstream.b.backends n: address "c:1" -> "c:2"',
                "upstream.b.backends n: weight 1 -> 3",
                "upstream.b.backends + d:1",
            ],
        ),
        (
            "[upstream.b]\nbackends = ['a:1']",
            "[upstream.b]",
            ["upstream.b.backends no longer set: the config file no longer manages these backends"],
        ),
        ("[upstream.b]", "[upstream.b]\nbackends = []", ["upstream.b.backends set: 0 listed"]),
        ("", "[instance]\nshutdown_delay = '1s'", ['instance.shutdown_delay "5s" -> "1s"']),
    ],
)
def test_changes_are_described(
    workdir: ConfigDir, before: str, after: str, changed: list[str | None]
) -> None:
    old = workdir.load(f"{SMALLEST}{before}").config
    new = workdir.load(f"{SMALLEST}{after}").config
    got = diff(old, new)

    assert got.needs_restart == []
    assert len(got.changed) == len(changed)
    assert all(want in (None, have) for want, have in zip(changed, got.changed, strict=True))
    assert bool(got) == bool(changed)


def test_a_version(workdir: ConfigDir) -> None:
    new = workdir.load("serial = 2\n" + SMALLEST).config

    assert diff(workdir.load(SMALLEST).config, new).changed == ["serial set to 2"]


def test_changes_that_need_a_restart(workdir: ConfigDir) -> None:
    old = workdir.load("[instance]\nname = 'a'\n" + SMALLEST).config
    new = workdir.load(
        "[instance]\nname = 'b'\nworkers = 2\ndata_dir = '/x'\ndrain_timeout = '1s'\n"
        "[admin]\naddress = '127.0.0.1:99'\n" + SMALLEST
    ).config
    changes = diff(old, new)

    assert changes.changed == ['instance.drain_timeout "30s" -> "1s"']
    assert changes.needs_restart == [
        'instance.name "a" -> "b"',
        f'instance.data_dir "{workdir.path}/lb-data" -> "/x"',
        'instance.workers "auto" -> 2',
        'admin.address "127.0.0.1:9900" -> "127.0.0.1:99"',
    ]
