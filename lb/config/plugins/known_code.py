"""Compares the plugin code that a config uses with that of a running instance, without running any."""

from collections.abc import Mapping
from hashlib import sha256

from lb.config.plugins.discovery import find_custom_code
from lb.config.sections.schema import Config


def code_digests(code: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
    """
    Return a digest for each entry of `Plugins.code`.

    It decides whether code may run, for which the short digest in the entry is too weak.
    """
    texts = {name: each.get("source") or f"{each['file']} {each['digest']}" for name, each in code.items()}
    return {name: sha256(text.encode()).hexdigest() for name, text in texts.items()}


def find_unknown_code(config: Config, running: Mapping[str, str]) -> list[str]:
    """Return the names of the code in use that is neither built in nor in `running`, from `code_digests`."""
    known = set(running.values())  # One file can define several names.
    return sorted(name for name, each in code_digests(find_custom_code(config)).items() if each not in known)
