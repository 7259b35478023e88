"""The script that a request runs on a FastCGI backend. `lb.fastcgi.scripts` chooses it."""


class ScriptCall:
    """
    A script, and how a request's path divides around it. Treat it as immutable.

    Attributes:
        name: The script's decoded name, relative to the route's directory.
        real: The same without symlinks. It is absolute if that is outside the directory.
        root: The directory as the backend sees it (DOCUMENT_ROOT).
        file: The script's path as the backend sees it (SCRIPT_FILENAME).
        url: The script's decoded URL path, including the route's prefix (SCRIPT_NAME).
        path_info: The decoded rest of the request's path, or b"" (PATH_INFO).
        env: The route's further variables.
    """

    __slots__ = ("env", "file", "name", "path_info", "real", "root", "url")

    def __init__(
        self, name: str, real: str, root: str, url: bytes, path_info: bytes, env: dict[bytes, bytes]
    ) -> None:
        self.name = name
        self.real = real
        self.root = root.encode(errors="surrogateescape")
        self.file = f"{root.rstrip('/')}/{name}".encode(errors="surrogateescape")
        self.url = url
        self.path_info = path_info
        self.env = env
