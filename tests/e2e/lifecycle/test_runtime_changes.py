"""Changes that are made with commands outlive reloads and restarts."""

from e2e.conftest import Make, config_of
from harness.daemons.daemon import Backend, until
from harness.daemons.programs import lb

BLOCKED = "203.0.113.7"


def test_deploy_drain_and_block_survive_a_reload_and_a_restart(daemon: Make, backends: list[Backend]) -> None:
    old, new = backends
    listener = 'upstream = "app"\ntrusted_proxies = ["127.0.0.1"]'
    config = config_of([old], 'health = { path = "/healthz", interval = "200ms" }', listener=listener)
    config += f'[upstream.pair]\nbackends = ["{old.address}", "{new.address}"]\n'
    config += '[route.pair]\npath = "/pair"\nupstream = "pair"\n'
    instance = daemon(config, workers=1).start()
    written = instance.path.read_bytes()

    def observe() -> tuple[set[str], int]:
        served = {instance.ask(path).text for path in ("/", "/", "/pair", "/pair")}
        return served, instance.ask(fields={"X-Forwarded-For": BLOCKED}).status

    for command in (
        ("deploy", "app", new.address, "--now", "--allow-shared"),
        ("backend", "drain", "pair", old.address),
        ("client", "block", BLOCKED),
    ):
        result = lb(instance, *command)
        assert result.status == 0, result.err
    until(lambda: observe() == ({"b"}, 403), "the changes")
    assert instance.path.read_bytes() == written, "commands never edit the config file"

    assert lb(instance, "reload").status == 0
    assert observe() == ({"b"}, 403)
    instance.end()
    instance.start()
    assert observe() == ({"b"}, 403)
