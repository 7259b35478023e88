"""The public API for plugin authors. `lb.plugin.api` explains how to write a plugin."""

from lb.balance import Balancer, Candidate
from lb.http.headers import HeaderChanges, Headers
from lb.http.reply import Reply
from lb.net.cidr import Networks
from lb.plugin.api import API, Attempt, Context, Plugin, Request, Response, Result, Table, reply
from lb.plugin.config_types import (
    ClaimValues,
    Duration,
    File,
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
from lb.plugin.credential_cache import CredentialCache
from lb.plugin.extensions import balancer, health_check
from lb.plugin.identity import AccessRule, Identity
from lb.plugin.protocols import Transform, Watcher
from lb.plugin.setting_errors import SettingError
from lb.support.mypyc import copy_attributes_of_subclasses

for _class in (Balancer, CredentialCache, Headers, Networks, Request, Response):
    copy_attributes_of_subclasses(_class)

__all__ = [
    "API",
    "AccessRule",
    "Attempt",
    "Balancer",
    "Candidate",
    "ClaimValues",
    "Context",
    "CredentialCache",
    "Duration",
    "File",
    "HeaderChanges",
    "HeaderName",
    "Headers",
    "Identity",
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
    "SettingError",
    "Share",
    "Size",
    "Table",
    "Transform",
    "UrlPath",
    "Watcher",
    "balancer",
    "health_check",
    "option",
    "reply",
]
