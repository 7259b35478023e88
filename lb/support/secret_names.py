"""
Guesses from a name whether its value is secret, where nothing declares that.

There is one rule for each purpose, because a wrong guess has a different cost in each. A word that is
harmless in one rule can, in another, stop responses from being cached or hide the cause of an error.
"""

import re
from typing import Final

# APIs have many names for keys and tokens, so parts of names are compared.
_HEADER_PARTS: Final = (
    b"cookie", b"auth", b"token", b"apikey", b"api-key", b"session", b"secret", b"credential",
    b"signature", b"password", b"jwt",
)  # fmt: skip
# Most headers that end in "key" hold an API key.
_KEY_HEADER: Final = re.compile(rb".*(?<!idempotency)(?<!surrogate)(?<!cache)(?<!websocket)-key")
# Only the end of a parameter's name counts, because `max_tokens` and `token_type` are ordinary.
_PARAMETER_ENDINGS: Final = (
    "cookie", "token", "secret", "credential", "credentials", "signature", "password", "passwd", "passphrase",
    "pwd", "jwt", "authorization", "sessid", "sessionid", "apikey", "accesskey", "appkey", "authkey",
    "passkey", "privatekey", "secretkey", "passwordconfirm", "passwordconfirmation",
)  # fmt: skip
_LAST_WORDS: Final = ("auth", "pass", "pw", "sig")  # Too short to count within a word, as in `bypass`.
_ORDINARY_KEYS: Final = frozenset((
    "cache", "category", "field", "filter", "foreign", "group", "idempotency", "issue", "lookup", "meta",
    "object", "order", "partition", "primary", "project", "public", "range", "row", "search", "sort",
    "surrogate", "websocket",
))  # fmt: skip
_WORD: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_FILE_KEY_PARTS: Final = ("secret", "token", "password", "credential", "_key", "headers", "url_file")
_PLUGIN_KEY_PARTS: Final = ("secret", "password", "token", "key", "users")
_VARIABLE: Final = re.compile(r"(TOKEN|SECRET|PASSWORD|_KEY)$", re.IGNORECASE)
_HEALTH_CHECK_TEXT: Final = re.compile(r"auth|key|login|pass|secret|token", re.IGNORECASE)

SECRET_PARAMETER: Final = (
    r"[\w.-]{0,40}(?:key(?!word)|token|secret|passw|pwd|signature|auth(?!or))[\w.-]{0,40}"
)
"""
A regular expression for the query parameters whose values are hidden when a config is shown or quoted.
Use it with `re.IGNORECASE`.
"""

CREDENTIAL_PARAMETER_PART: Final = rb"auth|cookie|credential|jwt|key|pass|pw|secret|sess|sig|token"
"""A regular expression, in lower case, for a part of each name that `is_credential_parameter` accepts."""


def is_credential_header(name: bytes) -> bool:
    """
    Whether a lower-case name suggests that the header holds a password, token or session.

    The access log hides such a header, and the cache treats it as a credential.
    """
    plain = name.replace(b"_", b"-")
    return any(part in plain for part in _HEADER_PARTS) or _KEY_HEADER.fullmatch(plain) is not None


def is_credential_parameter(name: str) -> bool:
    """Whether a decoded name suggests that the query parameter holds a credential, which logs then hide."""
    words = [each.lower() for each in _WORD.findall(name)]
    if not words:
        return False
    if words[-1] == "key":
        return len(words) == 1 or words[-2] not in _ORDINARY_KEYS
    if words[-1] == "session":  # By itself, it is mostly a term or a talk.
        return len(words) > 1
    return words[-1] in _LAST_WORDS or "".join(words).endswith(_PARAMETER_ENDINGS)


def is_secret_file_key(key: str) -> bool:
    """Whether a config key names a file with a secret, in which case errors do not quote its value."""
    return key.endswith("_file") and any(part in key for part in _FILE_KEY_PARTS)


def may_be_secret_plugin_key(key: str) -> bool:
    """Whether a plugin's setting may be secret. This is for use before the plugin's code is loaded."""
    return key == "set" or any(part in key for part in _PLUGIN_KEY_PARTS)  # `set` has header values.


def is_secret_variable(name: str) -> bool:
    """Whether the name of an environment variable suggests that it holds a secret."""
    return _VARIABLE.search(name) is not None


def mentions_credentials(text: str) -> bool:
    """Whether the query or the text that a health check sends seems to contain credentials."""
    return _HEALTH_CHECK_TEXT.search(text) is not None
