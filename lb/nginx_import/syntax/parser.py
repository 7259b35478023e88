"""Builds the tree of an nginx config, and inlines its includes."""

import os
import sys
from typing import Final

from lb.config.source.toml_hints import HAPROXY, foreign_config
from lb.nginx_import.syntax.lexer import Token, tokenise
from lb.nginx_import.syntax.sources import (
    BYTES_MAX,
    DiskSources,
    DumpSources,
    Sources,
    is_dump,
    read_file,
    read_stream,
    too_large,
)
from lb.nginx_import.syntax.tree import TABLES, Directive, NginxConfig, NginxSyntaxError

DIRECTIVES_MAX: Final = 200_000
ARGUMENTS_MAX: Final = 10_000  # Of one directive.
WORDS_MAX: Final = 1_000_000  # The names and arguments of all directives.
INCLUDED_FILES_MAX: Final = 20_000
DEPTH_MAX: Final = 32  # Of blocks, and of includes.

_SCRIPT_FILENAME: Final = "fastcgi_param SCRIPT_FILENAME $document_root$fastcgi_script_name;"
# What the files of nginx, Debian and certbot contribute to a translation, in case they are missing here.
_STOCK_FILES: Final = {
    "mime.types": "",
    "fastcgi_params": "fastcgi_param QUERY_STRING $query_string;",
    "fastcgi.conf": _SCRIPT_FILENAME,
    "fastcgi-php.conf": f"try_files $fastcgi_script_name =404; fastcgi_index index.php; {_SCRIPT_FILENAME}",
    "uwsgi_params": "",
    "scgi_params": "",
    "options-ssl-nginx.conf": "",
    "proxy_params": "proxy_set_header Host $http_host;",
}
_BLOCKS: Final = TABLES | {"http", "stream", "events", "location", "upstream", "if", "limit_except"}
# The least and the greatest number of arguments, where the translation depends on them.
_ARGUMENT_COUNTS: Final = {
    **dict.fromkeys(
        (
            *("include", "root", "alias", "upstream", "proxy_pass", "fastcgi_pass", "grpc_pass", "allow"),
            *("deny", "satisfy", "auth_basic", "auth_basic_user_file", "auth_request", "gzip", "ssl"),
            *("client_max_body_size", "proxy_read_timeout", "fastcgi_read_timeout", "ssl_certificate"),
            *("ssl_certificate_key", "set_real_ip_from", "real_ip_header", "proxy_hide_header"),
            *("fastcgi_hide_header", "default_type", "ssl_verify_client", "ssl_client_certificate"),
        ),
        (1, 1),
    ),
    **dict.fromkeys(("set", "map", "proxy_set_header", "grpc_set_header", "auth_request_set"), (2, 2)),
    **dict.fromkeys(("location", "return", "expires", "hash"), (1, 2)),
    **dict.fromkeys(("rewrite", "add_header", "fastcgi_param"), (2, 3)),
    **dict.fromkeys(("listen", "server_name", "index", "if", "limit_except", "limit_req"), (1, sys.maxsize)),
    **dict.fromkeys(("try_files", "error_page", "limit_req_zone"), (2, sys.maxsize)),
}
# As an argument, such a word shows that the line above lacks its semicolon, and that a rule would be lost.
_RULES: Final = frozenset({"deny", "allow", "auth_basic", "auth_request", "internal"})
_NO_END: Final = 'this directive has no end; add ";"'
_TEXT_AFTER_DUMP: Final = (
    "the dump ends with text that is not a directive, such as a prompt;"
    " delete that text, or run nginx -T again if the dump is cut off"
)


def load_config(path: str) -> NginxConfig:
    """Read a config file or the output of `nginx -T`; `-` is standard input. Raises NginxSyntaxError."""
    if path == "-":
        return parse_config(read_stream(sys.stdin.buffer, "stdin"), "stdin")
    return parse_config(read_file(path), path)


def parse_config(text: str, path: str) -> NginxConfig:
    """Parse the `text` of the file `path`, and read its includes. Raises NginxSyntaxError."""
    sources: Sources = DiskSources()
    if is_dump(text, path):
        sources = dump = DumpSources(text)
        path, text = next(iter(dump.files.items()))
    path = os.path.abspath(path)
    parser = _Parser(sources, _config_directory(path))
    root = Directive("main", (), parser.short_name(path), 0, is_block=True)
    try:
        parser.parse(text, root, (path,))
    except NginxSyntaxError:
        if foreign_config(text) is not HAPROXY:
            raise
        problem = f"this is {HAPROXY.description}, which cannot be imported; {HAPROXY.hint}"
        raise NginxSyntaxError(parser.short_name(path), 0, problem) from None
    return NginxConfig(root, parser.directory, tuple(parser.assumed))


def _config_directory(path: str) -> str:
    """Return the directory of nginx.conf, to which the relative names in a site's file refer."""
    directory = os.path.dirname(path)
    is_site = os.path.basename(directory) in ("sites-available", "sites-enabled", "conf.d", "http.d")
    return os.path.dirname(directory) if is_site else directory


class _Parser:
    def __init__(self, sources: Sources, directory: str) -> None:
        self.sources = sources
        self.directory = directory
        self.assumed: list[Directive] = []
        self._characters = 0
        self._directives = 0
        self._words = 0
        self._files = 0

    def short_name(self, path: str) -> str:
        return path.removeprefix(self.directory.rstrip("/") + "/")

    def parse(self, text: str, outer: Directive, paths: tuple[str, ...]) -> None:
        """Add the directives of the file `paths[-1]` to `outer`. The other paths include that file."""
        file = self.short_name(paths[-1])
        self._count(text, file)
        blocks = [outer]
        words: list[Token] = []
        for token in tokenise(text, file):
            if not token.is_mark:
                words.append(token)
                self._count_word(words, file)
            elif token.text == "}" and words:
                break
            elif token.text == "}" and len(blocks) > 1:
                blocks.pop()
            elif not words:
                raise NginxSyntaxError(file, token.line, f'unexpected "{token.text}"; remove it')
            else:
                directive = self._directive(words, file, blocks[-1], is_block=token.text == "{")
                words = []
                if directive.name != "include" or not self._include(directive, blocks[-1], paths):
                    blocks[-1].add(directive)
                if directive.is_block:
                    blocks.append(directive)
        if words:
            ends_dump = len(blocks) == 1 and self.sources.ends_dump(paths[-1])
            raise NginxSyntaxError(file, words[-1].line, _TEXT_AFTER_DUMP if ends_dump else _NO_END)
        if len(blocks) > 1:
            raise NginxSyntaxError(file, blocks[-1].line, 'this block is never closed; add "}"')

    def _count(self, text: str, file: str) -> None:
        self._characters += len(text)
        if self._characters > BYTES_MAX:
            raise too_large(file)

    def _count_word(self, words: list[Token], file: str) -> None:
        """Count the last of a directive's `words`."""
        self._words += 1
        if len(words) > 1 + ARGUMENTS_MAX:
            problem = (
                f'this directive has more than {ARGUMENTS_MAX:,} arguments; add a missing ";", or split it'
            )
            raise NginxSyntaxError(file, words[0].line, problem)
        if self._words > WORDS_MAX:
            problem = f"the config has more than {WORDS_MAX:,} words; import it in parts"
            raise NginxSyntaxError(file, words[0].line, problem)

    def _directive(self, words: list[Token], file: str, block: Directive, *, is_block: bool) -> Directive:
        args = tuple(each.text for each in words[1:])
        directive = Directive(words[0].text, args, file, words[0].line, parent=block, is_block=is_block)
        self._directives += 1
        if self._directives > DIRECTIVES_MAX:
            problem = f"the config has more than {DIRECTIVES_MAX:,} directives; import it in parts"
        elif is_block and len(list(block.scopes())) > DEPTH_MAX:
            problem = f"more than {DEPTH_MAX} blocks are nested here; check the braces"
        elif block.name in TABLES and directive.name != "include":
            problem = ""
        else:
            problem = _misuse(directive, words, block)
        if problem:
            raise NginxSyntaxError(file, directive.line, problem)
        return directive

    def _include(self, include: Directive, block: Directive, paths: tuple[str, ...]) -> bool:
        """Add the included directives to `block`, and return whether they were available."""
        pattern = os.path.normpath(os.path.join(self.directory, include.args[0]))
        found = self.sources.matching(pattern)
        if found is None:
            stock = _STOCK_FILES.get(os.path.basename(pattern))
            if stock is not None:
                self.assumed.append(include)
                self.parse(stock, block, (*paths, pattern))
            return stock is not None
        for path in found:
            self._files += 1
            if path in paths or len(paths) > DEPTH_MAX:
                problem = f"{self.short_name(path)} is included in a loop; remove this include"
                raise NginxSyntaxError(include.file, include.line, problem)
            if self._files > INCLUDED_FILES_MAX:
                problem = f"the config includes more than {INCLUDED_FILES_MAX:,} files; import it in parts"
                raise NginxSyntaxError(include.file, include.line, problem)
            self.parse(self.sources.read(path), block, (*paths, path))
        return True


def _misuse(directive: Directive, words: list[Token], block: Directive) -> str:
    """Return why nginx would refuse a directive, or silently lose one, or else ""."""
    name = directive.name
    least, greatest = _ARGUMENT_COUNTS.get(name, (0, sys.maxsize))
    needs_block = name in _BLOCKS or (name == "server" and block.name != "upstream")
    if name == "server" and not needs_block:
        least = 1
    if len(directive.args) < least:
        return f"{name} lacks an argument; add it"
    if len(directive.args) > greatest or (directive.is_block and name in _ARGUMENT_COUNTS.keys() - _BLOCKS):
        return f'{name} has too many arguments; check that it ends with ";"'
    if needs_block and not directive.is_block:
        return f'{name} needs a block; add "{{"'
    if name != "server_name" and any(each.text in _RULES and each.line > directive.line for each in words):
        return 'this directive swallows the rule on a following line; add ";"'
    return _misspelling(words)


def _misspelling(words: list[Token]) -> str:
    """Return how an editor or a web page has damaged a directive, or else ""."""
    if any("\ufffd" in each.text for each in words):
        return "this directive has a character that is not UTF-8; save the file as UTF-8"
    if not words[0].text.isascii():
        return "this directive's name has a character beyond ASCII, perhaps a no-break space; retype it"
    return ""
