"""Commands and options that people are likely to guess. The error gives the right name."""

from __future__ import annotations

from typing import Final

import click

# The words after `lb` -> what to do instead. An option without a command applies to every command.
RENAMED: Final = {
    "--json": "use `-o json`",
    "backend disable": "use `lb backend drain`, and give the reason with `--note`",
    "backend force": "use `lb backend override UPSTREAM ADDRESS up|down|auto`",
    "cache purge --prefix": "use `--path`, which takes a prefix",
    "cluster backup": "use `lb backup`",
    "cluster restore": "use `lb restore`",
    "deploy --detach": "use `--no-wait`",
    "docker --host": "use `--docker-host`",
    "maintenance on --allow": "use `--exempt`",
    "plugin check": "use `lb plugin test`",
    "reload --undo": "use `--rollback`",
    "rollout history": "use `lb rollout status`",
    "run --admin": "use `--admin-listen`",
    "run --host": "use `--tls DOMAIN` to serve a domain over HTTPS, or `--listen` for the address",
    "run --http": "use `--http-listen`",
    "slow --min-duration": "use `--duration-min`",
    "stop --drain": "use `--drain-timeout`",
    "tail --min-duration": "use `--duration-min`",
    "upstream show": "use `lb backend list`",
}


def reject_old_name(ctx: click.Context, name: str) -> None:
    """Raise a usage error if there is advice for the unknown subcommand or option `name` of `ctx`."""
    words, context = [name], ctx
    while context.parent is not None:
        words.insert(0, context.info_name or "")
        context = context.parent
    old = " ".join(words)
    if advice := RENAMED.get(old) or (name.startswith("-") and RENAMED.get(name)):
        ctx.fail(f"`lb {old}` does not exist; {advice}")
