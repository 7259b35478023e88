"""The properties that a built-in plugin declares."""

from typing import Literal

from lb.support.fast_dataclass import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class PluginTraits:
    """
    The properties of a plugin on which the core depends. Those that affect protection have no default.

    A trait must mean the same for any plugin that has it, so it implies no setting that it does not name.

    Attributes:
        access: What it checks to keep clients out: their "login", a "rule" about the user, or their
            "address". It is "none" if it does not control access, and "unknown" if it might.
        grants_by_path: Its verdict may depend on the path, so a backend must get the path that it has judged.
        is_limit: It returns 429, and keeps nothing secret. The members of a cluster share its counts.
        checks_passwords: It can reject a password, which a `login_limit` after it would not count.
        asks_service: A service with path rules of its own decides about each request.
        service_url_keys: The settings with the URL of a service. It calls the first one that is set.
        service_upstream_key: The setting that may name an upstream to which it sends its own requests.
        rewrites_path: It changes the path that the backend gets.
        answers_requests: It answers ordinary requests, so a route's fixed response is only a fallback.
        chooses_backend: It lets a client's requests select their backend.
        runs_in_maintenance: It runs on a route in maintenance mode, because a browser would otherwise hide
            that response from a page on another origin.
        sees_limit_replies: Its response hook also runs for the 429 of an earlier limit, for the same reason.
        libraries: The modules that it imports on demand. They are loaded before the workers are forked.
        service_libraries: Likewise, but only if one of `service_url_keys` is set.
    """

    access: Literal["none", "login", "rule", "address", "unknown"]
    grants_by_path: bool
    is_limit: bool = False
    checks_passwords: bool = False
    asks_service: bool = False
    service_url_keys: tuple[str, ...] = ()
    service_upstream_key: str = ""
    rewrites_path: bool = False
    answers_requests: bool = False
    chooses_backend: bool = False
    runs_in_maintenance: bool = False
    sees_limit_replies: bool = False
    libraries: tuple[str, ...] = ()
    service_libraries: tuple[str, ...] = ()

    @property
    def may_control_access(self) -> bool:
        """Whether a request that avoids the plugin may reach something that it should not."""
        return self.access != "none"

    @property
    def controls_access(self) -> bool:
        """Whether the plugin is known to control access."""
        return self.access not in ("none", "unknown")
