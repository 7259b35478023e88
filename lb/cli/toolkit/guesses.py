"""Commands and options that people are likely to guess. The error gives the right name."""

from typing import Final

import click

# The words after `lb` -> what to do instead. An option without a command applies to every command.
GUESSES: Final = {
    "--json": "use `-o json`",
    "backend disable": "use `lb backend drain`, and give the reason with `--note`",
    "cache purge --prefix": "use `--path`, which takes a prefix",
    "cluster backup": "use `lb backup`",
    "cluster restore": "use `lb restore`",
    "deploy --detach": "use `--no-wait`",
    "docker --host": "use `--docker-host`",
    "maintenance on --allow": "use `--exempt`",
    "plugin check": "use `lb plugin test`",
    "rollout history": "use `lb rollout status`",
    "run --host": "use `--tls DOMAIN` to serve a domain over HTTPS, or `--listen` for the address",
    "slow --min-duration": "use `--duration-min`",
    "tail --min-duration": "use `--duration-min`",
    "upstream show": "use `lb backend list`",
}


def reject_known_guess(ctx: click.Context, name: str) -> None:
    """Raise a usage error if there is advice for the unknown subcommand or option `name` of `ctx`."""
    words, context = [name], ctx
    while context.parent is not None:
        words.insert(0, context.info_name or "")
        context = context.parent
    guess = " ".join(words)
    if advice := GUESSES.get(guess) or (name.startswith("-") and GUESSES.get(name)):
        ctx.fail(f"`lb {guess}` does not exist; {advice}")
