"""The public API for plugin authors. `lb.plugin.api` explains how to write a plugin."""

from lb.balance import Balancer, Candidate
from lb.http1.headers import Headers
from lb.http1.networks import Networks
from lb.http1.replies import Reply
from lb.plugin.api import (
    API,
    Context,
    Plugin,
    Request,
    Response,
    Result,
    Table,
    Transform,
    Try,
    Watcher,
    reply,
)
from lb.plugin.kinds import (
    Duration,
    HeaderName,
    Network,
    PublicFile,
    PublicText,
    Rate,
    Secret,
    Share,
    Size,
    UrlPath,
    option,
)
from lb.plugin.registered import balancer, health_check

__all__ = [
    "API",
    "Balancer",
    "Candidate",
    "Context",
    "Duration",
    "HeaderName",
    "Headers",
    "Network",
    "Networks",
    "Plugin",
    "PublicFile",
    "PublicText",
    "Rate",
    "Reply",
    "Request",
    "Response",
    "Result",
    "Secret",
    "Share",
    "Size",
    "Table",
    "Transform",
    "Try",
    "UrlPath",
    "Watcher",
    "balancer",
    "health_check",
    "option",
    "reply",
]
