"""
Generates other spellings of a path from a grammar of generic transformations.

The grammar knows nothing about any server. `explore` builds on the spellings that a server accepts, and
so finds the combinations that are particular to that server.
A spelling is a request target, in which each character stands for one byte.
"""

import re
import string
import unicodedata
from collections.abc import Callable, Iterator
from functools import cache
from itertools import cycle
from random import Random
from urllib.parse import quote, unquote

Transformation = Callable[[str, Random], str]

# Words and paths that a rule may treat as public, so that a spelling can try to pass for one of them.
WORDS = ("x", "public", "style.css", "a=b")
PUBLIC_PREFIXES = ("/public", "/public/page", "/x")
INDEX_NAMES = ("index.html", "index.php")
EXTENSIONS = (".html", ".json", ".css", ".php")
DELIMITERS = "/\\.;?#%"
BLANKS = "\0\t\n\v\f\r \x7f\x85\xa0\u200b\u3000\ufeff"
SINGLE_STEPS_MAX = 400  # Every path has more spellings than this that need only one transformation.
_CHARACTER = r"%[CD][0-9A-F]%[89AB][0-9A-F]|%[0-9A-Fa-f]{2}|[^%]"
_BOUNDARY = r"(?<=/)|(?<=.)(?=[/.])|\Z"


def _replace_one(pattern: str, path: str, rng: Random, replace: Callable[[str], str]) -> str:
    """Replace a random match of a pattern, if there is any. Prefer the last: many rules depend on the end."""
    matches = list(re.finditer(pattern, path))
    if not matches:
        return path
    match = rng.choice([rng.choice(matches), rng.choice(matches), matches[-1]])
    return path[: match.start()] + replace(match[0]) + path[match.end() :]


def _escaped(text: str) -> str:
    return "".join(f"%{byte:02X}" for byte in text.encode())


def _written(char: str, rng: Random) -> str:
    """Return a character literally, encoded once or encoded twice."""
    literal = char.encode().decode("latin-1") if char not in "\n\r " else _escaped(char)
    return rng.choice([literal, literal, _escaped(char), _escaped(char), quote(_escaped(char))])


@cache
def _equivalents() -> dict[str, list[list[str]]]:
    """Map a character to those that become it: first by a change of case, then by Unicode normalisation."""
    found: dict[str, tuple[list[str], list[str]]] = {}
    for char in map(chr, [*range(0x80, 0x2200), *range(0xFF00, 0xFF60)]):
        for other in sorted({char.lower()[0], char.upper().lower(), char.casefold()} - {char}):
            found.setdefault(other, ([], []))[0].append(char)
        if (other := unicodedata.normalize("NFKC", char)) != char:
            found.setdefault(other, ([], []))[1].append(char)
    return {char: [kind for kind in kinds if kind] for char, kinds in found.items()}


def encode_character(path: str, rng: Random) -> str:
    escape = rng.choice(["%{:02X}", "%{:02x}"])
    return _replace_one("(?<=.)[!-~]", path, rng, lambda char: escape.format(ord(char)))


def encode_unusually(path: str, rng: Random) -> str:
    """Write a character in overlong UTF-8, or as a UTF-16 escape."""

    def encode(char: str) -> str:
        high, low = divmod(ord(char), 64)
        return rng.choice([f"%{0xC0 | high:02X}%{0x80 | low:02X}", f"%u{ord(char):04X}"])

    return _replace_one("(?<=.)[!-~]", path, rng, encode)


def decode_escapes(path: str, rng: Random) -> str:
    return _replace_one("(%[2-9A-F][1-9A-F]|%[89AB]0)+", path, rng, lambda text: unquote(text, "latin-1"))


def change_case(path: str, rng: Random) -> str:
    """Change the case of ASCII letters. Other characters are the bytes of UTF-8, and have no case."""
    scope = rng.choice(["[A-Za-z]", "[^/]+", ".+"])
    return _replace_one(scope, path, rng, lambda text: text.encode().swapcase().decode())


def use_equivalent_character(path: str, rng: Random) -> str:
    def replace(text: str) -> str:
        char = unquote(text)
        kinds = _equivalents().get(char)
        return quote(rng.choice(rng.choice(kinds)) if kinds else unicodedata.normalize("NFD", char))

    return _replace_one(f"(?<=.)(?:{_CHARACTER})", path, rng, replace)


def change_separator(path: str, rng: Random) -> str:
    other = _written(rng.choice("/\\"), rng)
    return _replace_one("/", path, rng, lambda _: rng.choice([other, "/" + other, other + "/"]))


def toggle_final_slash(path: str, rng: Random) -> str:
    return path[:-1] if path.endswith("/") else path + _written("/", rng) + rng.choice(["", "", "."])


def insert_dot_segment(path: str, rng: Random) -> str:
    dot = _written(".", rng)
    segment = rng.choice([f"/{dot}", f"/{rng.choice(WORDS)}/{dot}{dot}"])
    return _replace_one(r"(?=/)|\Z", path, rng, lambda _: segment)


def start_elsewhere(path: str, rng: Random) -> str:
    """Start in another directory, and climb out of it."""
    prefix = rng.choice(PUBLIC_PREFIXES)
    return prefix + (_written("/", rng) + _written(".", rng) * 2) * prefix.count("/") + path


def end_elsewhere(path: str, rng: Random) -> str:
    """Climb out of the path, into another directory."""
    return path.rstrip("/") + "/.." * path.rstrip("/").count("/") + rng.choice(PUBLIC_PREFIXES)


def insert_character(path: str, rng: Random) -> str:
    char = rng.choice(rng.choice([DELIMITERS, BLANKS, string.punctuation]))
    return _replace_one(_BOUNDARY, path, rng, lambda _: _written(char, rng))


def insert_delimited_word(path: str, rng: Random) -> str:
    text = _written(rng.choice(rng.choice([DELIMITERS, BLANKS + string.punctuation])), rng) + rng.choice(
        WORDS
    )
    return _replace_one(r"(?<=.)(?=/)|\Z", path, rng, lambda _: text)


def append_segment(path: str, rng: Random) -> str:
    return f"{path.removesuffix('/')}/{rng.choice(WORDS)}"


def toggle_index_name(path: str, rng: Random) -> str:
    directory, _, name = path.rpartition("/")
    return f"{directory}/" if name in INDEX_NAMES else f"{path.removesuffix('/')}/{rng.choice(INDEX_NAMES)}"


def toggle_extension(path: str, rng: Random) -> str:
    shorter = re.sub(r"(?<=\w)\.\w+\Z", "", path)
    return shorter if shorter != path else path + rng.choice(EXTENSIONS)


def add_authority(path: str, rng: Random) -> str:
    """Start with text that a URL parser may take for a host."""
    return rng.choice(["//", "///", "/\\", "/http://"]) + rng.choice(WORDS) + path


TRANSFORMATIONS: tuple[Transformation, ...] = (
    encode_character, encode_unusually, decode_escapes, change_case, use_equivalent_character,
    change_separator, toggle_final_slash, insert_dot_segment, start_elsewhere, end_elsewhere,
    insert_character, insert_delimited_word, append_segment, toggle_index_name, toggle_extension,
    add_authority,
)  # fmt: skip


def explore(path: str, count: int, rng: Random, accepts: Callable[[str], bool]) -> Iterator[tuple[str, bool]]:
    """
    Yield different spellings of a path, each with whether the server accepts it.

    The first ones apply each transformation in turn to the path itself. The others apply up to three
    transformations to a spelling that the server has accepted.

    Args:
        path: The plain spelling, which is not yielded.
        count: The number of spellings.
        rng: The source of all choices.
        accepts: Returns whether the server responds to a spelling with the content of `path`.
    """
    # The spellings are grouped by their last transformation, or the many harmless encodings of a letter
    # would crowd out the rare ones.
    accepted: dict[Transformation | None, list[str]] = {None: [path]}
    seen = {path}
    in_turn = cycle(TRANSFORMATIONS)
    while len(seen) <= count:
        if len(seen) <= min(count * 2 // 3, SINGLE_STEPS_MAX):
            spelling, steps = path, [next(in_turn)]
        else:
            spelling = min(rng.choices(rng.choice([*accepted.values()]), k=2), key=len)
            steps = rng.choices(TRANSFORMATIONS, k=rng.choice([1, 1, 2, 3]))
        for step in steps:
            spelling = step(spelling, rng)
        if spelling.startswith("/") and spelling not in seen:
            seen.add(spelling)
            is_accepted = accepts(spelling)
            if is_accepted:
                accepted.setdefault(steps[-1], []).append(spelling)
            yield spelling, is_accepted
