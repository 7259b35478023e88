"""Commands and options that people are likely to guess. The error gives the right name."""

from typing import Final

import click

# The words after `lb` -> what to do instead. An option without a command applies to every command.
GUESSES: Final = {
    "--json": "use `-o json`",
    "backend disable": "use `lb backend drain`, and give the reason with `--note`",
    **dict.fromkeys(
        ("import caddy", "import envoy", "import haproxy", "import traefik"),
        "only nginx configs can be imported, so use the equivalents in docs/reference/other-proxies.md",
    ),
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
