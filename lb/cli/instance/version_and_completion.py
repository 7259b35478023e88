"""`lb version` and `lb completion`."""

import platform
from ssl import OPENSSL_VERSION

import click
from click.shell_completion import BashComplete, FishComplete, ZshComplete

from lb import __version__
from lb.cli.toolkit.options import output_option
from lb.cli.toolkit.output import print_result
from lb.ipc.build_id import is_compiled
from lb.net.quic_support import http3_library_versions

# click's own script uses bash's word splitting, which breaks addresses at each colon.
BASH_SCRIPT = """\
%(complete_func)s() {
    local line="${COMP_LINE:0:COMP_POINT}" type value cut=
    local -a words
    read -ra words <<<"$line"
    [[ $line == *[[:space:]] ]] && words+=("")
    local word="${words[${#words[@]}-1]}"
    [[ $COMP_WORDBREAKS == *:* && $word == *:* ]] && cut="${word%%:*}:"
    COMPREPLY=()
    while IFS=, read -r type value; do
        case $type in
            dir) compopt -o dirnames ;;
            file) compopt -o default ;;
            plain) COMPREPLY+=("${value#"$cut"}") ;;
        esac
    done < <(COMP_WORDS="${words[*]}" COMP_CWORD=$((${#words[@]} - 1)) \
        %(complete_var)s=bash_complete "$1")
}
complete -o nosort -F %(complete_func)s %(prog_name)s
"""


class ColonAwareBashComplete(BashComplete):
    """click's bash completion, with a script that handles colons."""

    source_template = BASH_SCRIPT


@click.command()
@output_option
def version() -> None:
    """Print the version and build information.

    Shows whether this build is compiled or pure Python, and whether HTTP/3 is available. Also shows the
    versions of Python, OpenSSL and any HTTP/3 libraries.

    \b
    Examples:
      lb version
    """
    python, compiled = platform.python_version(), is_compiled()
    tls = " ".join(OPENSSL_VERSION.split()[:2])  # Omit the release date.
    kind = "compiled" if compiled else "pure Python"
    libraries = http3_library_versions()
    http3 = bool(libraries)
    text = f"lb {__version__} ({kind}), Python {python}, {tls}, {'with' if http3 else 'without'} HTTP/3"
    if http3:
        text += "\nHTTP/3 libraries: " + ", ".join(" ".join(each) for each in libraries.items())
    data = {"version": __version__, "python": python, "openssl": tls, "compiled": compiled, "http3": http3}
    print_result({**data, "http3_libraries": libraries}, lambda: click.echo(text))


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print a shell completion script.

    To enable completion, add the example line for your shell to the shell's startup file.

    \b
    Examples:
      eval "$(lb completion bash)"
      eval "$(lb completion zsh)"
      lb completion fish | source
    """
    completer = {"bash": ColonAwareBashComplete, "zsh": ZshComplete, "fish": FishComplete}[shell]
    click.echo(completer(ctx.find_root().command, {}, "lb", "_LB_COMPLETE").source())
