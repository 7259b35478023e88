"""The errors that tell the config loader which of a plugin's settings is at fault."""


class SettingError(ValueError):
    """
    A mistake in the setting `key`, which `lb check` shows at its place in the config file.

    If the mistake depends on several settings, pass a tuple. The first one that is written is shown.
    """

    def __init__(self, key: str | tuple[str, ...], message: str) -> None:
        super().__init__(message)
        self.keys = (key,) if isinstance(key, str) else key


class RejectedValueError(ValueError):
    """A mistake in a URL, a header name or a file, from code that does not know which setting has it."""

    def __init__(self, value: str, message: str) -> None:
        super().__init__(message)
        self.value = value
