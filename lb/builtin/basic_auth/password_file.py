"""Parses a password file, and decides whom an invalid one still admits."""

# Not compiled: it runs only when a config is loaded.

from lb.builtin.basic_auth.hashes import check_user, without_comment
from lb.support.text_files import NOT_UTF8, decode_lines, is_garbled

Users = dict[bytes, str]  # Hashes by name.


class PasswordFile:
    """
    The `NAME:HASH` lines of a file.

    Attributes:
        users: The users with a valid line. They may be admitted only if there is no `problem`.
        problem: The number and the fault of the first invalid line, or "".
    """

    def __init__(self, content: bytes) -> None:
        self.users: Users = {}
        self.problem = ""
        self._first_lines: dict[bytes, int] = {}
        self._hashed: set[bytes] = set()  # The names with a valid line, including repeated names.
        self._is_cut_off = False
        # A name that is not UTF-8 keeps its bytes, which is how some old clients send it.
        for number, line in enumerate(decode_lines(content, "surrogateescape"), 1):
            if line.strip() and not line.lstrip().startswith("#"):
                self._add_line(number, line)

    def _add_line(self, number: int, line: str) -> None:
        name, _, rest = line.encode(errors="surrogateescape").strip().partition(b":")
        hash_ = without_comment(rest.decode("latin-1")).strip()
        if self.users.get(name) == hash_:
            return  # A script has appended the same line again, which leaves no doubt about the password.
        try:
            check_user(name.decode("latin-1"), hash_)
        except ValueError as error:
            self.problem = self.problem or f"{number}: {NOT_UTF8 if is_garbled(line) else error}"
            if not line.endswith("\n"):
                self._is_cut_off = True
                return
        else:
            self.users[name] = hash_
            self._hashed.add(name)
        first = self._first_lines.setdefault(name, number)
        if first != number:
            self.users.pop(name, None)
            self.problem = self.problem or (
                f"{number}: duplicate user name, so neither this line nor line {first} admits anybody;"
                " remove one of them"
            )

    def still_admitted(self, previous: Users) -> Users:
        """
        Return those of the `previous` users whose lines this invalid file has not revoked.

        A missing name proves nothing if the file is cut off, as on a full disk, or if it has no valid
        line of a known user, like the error page that a failed download leaves.
        """
        is_whole = not self._is_cut_off and not self._hashed.isdisjoint(previous)
        return {
            name: hash_
            for name, hash_ in previous.items()
            if self.users.get(name) == hash_ or not (is_whole or name in self._hashed)
        }
