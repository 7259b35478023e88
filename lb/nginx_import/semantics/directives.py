"""Classifies directives. One that no list names may refuse requests, so it closes its block."""

import re
from functools import lru_cache
from typing import Final

from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.syntax.tree import Directive

# These tune nginx itself, or define something that matters only where it is used.
_NEEDLESS: Final = re.compile(
    r"""
    user | pid | daemon | master_process | worker_\w+ | events | use | multi_accept | accept_mutex\w* | env
    | load_module | pcre_jit | thread_pool | timer_resolution | lock_file | error_log | log_not_found
    | log_format | log_subrequest | rewrite_log | uninitialized_variable_warn | open_(log_)?file_cache\w*
    | sendfile\w* | tcp_no\w+ | aio\w* | directio\w* | output_buffers | postpone_output | read_ahead
    | keepalive\w* | lingering_\w+ | reset_timedout_connection | \w+_hash_(max|bucket)_size | \w+_pool_size
    | server_tokens | resolver\w* | zone | etag | chunked_transfer_encoding | msie_\w+ | gzip_\w+ | brotli_\w+
    | (proxy|fastcgi|grpc|uwsgi)_(buffers|buffer_size|busy_buffers_size|temp_\w+|max_temp_file_size)
    | (proxy|fastcgi|grpc)_(http_version|send_timeout|socket_keepalive|pass_header|keep_conn)
    | fastcgi_(index|split_path_info) | (scgi|uwsgi)_temp_path | client_(body|header)_(buffer_size|timeout)
    | client_body_(temp_path|in_\w+) | large_client_header_buffers | send_timeout | http2\w* | quic_\w+
    | ssl_(session_\w+|dhparam|prefer_server_ciphers|stapling\w*|trusted_certificate|ecdh_curve|early_data)
    | ssl_buffer_size | real_ip_recursive | proxy_ssl_(server_name|session_reuse) | default_type
    | map | geo | split_clients | limit_(req|conn)_zone | http | stream | server | location | upstream
    """,
    re.VERBOSE,
)
# These decide nothing about who may get what, so they are only listed. The values are the reasons.
_HARMLESS: Final = {
    r"(proxy|fastcgi|uwsgi)_(cache\w*|no_cache|ignore_headers)|slice": "to cache responses, set cache",
    r"error_page|recursive_error_pages|\w+_intercept_errors": (
        'for custom pages, set error_pages = { 404 = "FILE" }'
    ),
    r"\w+_next_upstream\w*": "Accord has its own rules; see retries",
    r"(proxy|fastcgi|grpc)_connect_timeout|proxy_timeout": "see the upstream's timeouts",
    r"\w+_buffering": "Accord buffers only for FastCGI, unless you set buffer",
    r"proxy_(redirect|cookie_\w+)": "see redirects and cookie_path of the rewrite plugin",
    r"(proxy|grpc)_ssl_\w+": "see the upstream's tls",
    r"access_log": "Accord has its own log; see [access_log]",
    r"autoindex\w*|fancyindex\w*": "Accord lists no directories",
    r"sub_filter\w*": "Accord does not edit response bodies",
    r"limit_conn|limit_rate\w*": "this limit no longer applies; see the listener's limits",
    r"limit_(req|conn)_(status|log_level|dry_run)": "Accord refuses with 429",
    r"ssl_(ciphers|protocols|conf_command)": "Accord uses modern defaults; see tls_min and tls_ciphers",
    r"types": "files get their usual media types, unless you set types",
    r"health_check|match": "see the upstream's health",
    r"acme_\w+": "without the site's tls key, Accord obtains certificates itself",
    r"http3\w*": "HTTP/3 is experimental; see the listener's http3",
    r"charset\w*|\w+_charset|(absolute|port_in|server_name_in)_redirect|ignore_invalid_headers|merge_slashes"
    r"|max_ranges|if_modified_since|status_zone|valid_referers|uwsgi_\w+(?<!_pass)|brotli|gunzip|mirror\w*"
    r"|proxy_(ignore_client_abort|force_ranges)|ssl_(client_certificate|verify_depth)|geoip_\w+|geoip2"
    r"|more_(set|clear)_headers|add_trailer|mp4\w*|flv": "Accord has no such setting",
}
_TRANSLATED: Final = re.compile(
    r"""
    listen | server_name | root | alias | index | try_files | return | rewrite | if | set | break | internal
    | (proxy|fastcgi|grpc)_(pass|read_timeout|hide_header) | (proxy|grpc)_set_header | fastcgi_param
    | add_header | expires | gzip | allow | deny | satisfy | auth_basic | auth_basic_user_file | auth_request
    | auth_request_set | limit_except | limit_req | client_max_body_size | underscores_in_headers | ssl
    | ssl_certificate | ssl_certificate_key | ssl_reject_handshake | set_real_ip_from | real_ip_header
    | stub_status
    """,
    re.VERBOSE,
)
# Switching off any other feature leaves what Accord does anyway.
_MATTERS_WHEN_OFF: Final = re.compile(r"[a-z]+_pass_request_[a-z]+|include|access_log|merge_slashes")
_NAMES_CACHED_MAX: Final = 1024


def is_needless(directive: Directive) -> bool:
    """Whether Accord needs nothing in place of a directive."""
    if directive.name == "types":  # In a location, it may keep browsers from running uploaded pages.
        return directive.parent is None or directive.parent.name != "location"
    is_off = directive.args == ("off",) and not _MATTERS_WHEN_OFF.fullmatch(directive.name)
    return is_off or _NEEDLESS.fullmatch(directive.name) is not None


@lru_cache(maxsize=_NAMES_CACHED_MAX)
def advice_if_harmless(name: str) -> str:
    """Return what to say about a directive whose loss opens nothing, or "" for any other."""
    return next((advice for names, advice in _HARMLESS.items() if re.fullmatch(names, name)), "")


def is_translated(name: str) -> bool:
    """Whether the translation of a route takes such a directive into account."""
    return _TRANSLATED.fullmatch(name) is not None


class UnknownDirectives:
    """Finds the directives that close a block."""

    def __init__(self, http: Directive) -> None:
        self._http = http
        self._by_block: dict[Directive, list[Directive]] = {}

    def check(self, block: Directive, tolerated: tuple[str, ...] = ()) -> None:
        """Raise UntranslatableError if an unknown directive or a missing include applies in a block."""
        for scope in block.scopes():
            for unknown in self._within(scope):
                if unknown.name not in tolerated:
                    raise UntranslatableError(unknown, reason_for_unknown(unknown))
            if scope is self._http:
                break

    def _within(self, block: Directive) -> list[Directive]:
        if block not in self._by_block:
            self._by_block[block] = [
                each
                for each in block.children
                if not (is_translated(each.name) or is_needless(each) or advice_if_harmless(each.name))
            ]
        return self._by_block[block]


def reason_for_unknown(directive: Directive) -> str:
    """Say why a directive that no list names is not translated."""
    if directive.name == "include":
        return "the file is missing here, and may have rules; import the output of nginx -T"
    if directive.name in ("uwsgi_pass", "scgi_pass"):
        return "Accord lacks this protocol; let the application listen for HTTP"
    return "it has no translation, and may refuse requests"
