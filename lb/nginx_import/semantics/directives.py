"""Classifies directives. One that no list names may refuse requests, so it closes its block."""

import os
import re
from functools import lru_cache
from typing import Final

from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.syntax.tree import Directive

STOCK_TYPES: Final = "mime.types"
# Whatever their values, these only tune nginx itself, or define something that matters only where it is used.
_NEEDLESS: Final = re.compile(
    r"""
    user | pid | daemon | master_process | worker_\w+ | events | use | multi_accept | accept_mutex\w* | env
    | load_module | pcre_jit | thread_pool | timer_resolution | lock_file | error_log | log_not_found
    | log_format | log_subrequest | rewrite_log | uninitialized_variable_warn | open_(log_)?file_cache\w*
    | sendfile\w* | tcp_no\w+ | aio\w* | directio\w* | output_buffers | postpone_output | read_ahead
    | keepalive_(time|min_timeout|disable) | lingering_\w+ | reset_timedout_connection
    | \w+_hash_(max|bucket)_size | \w+_pool_size | resolver\w* | zone | msie_padding
    | (gzip|brotli)_(buffers|comp_level|min_length|window|http_version|proxied|vary)
    | (proxy|fastcgi|grpc|uwsgi)_(buffers|buffer_size|busy_buffers_size|temp_\w+|max_temp_file_size)
    | (proxy|fastcgi|grpc)_(socket_keepalive|keep_conn|ssl_session_reuse) | (scgi|uwsgi)_temp_path
    | client_(body|header)_buffer_size | client_body_(temp_path|in_single_buffer) | quic_\w+
    | http2_(body_preread_size|chunk_size|recv_buffer_size|max_concurrent_pushes)
    | http2_(idle_timeout|recv_timeout|max_requests|max_field_size|max_header_size)  # nginx ignores these.
    | ssl_(session_(cache|timeout)|dhparam|prefer_server_ciphers|stapling_\w+|trusted_certificate|buffer_size)
    | real_ip_recursive | default_type | map | geo | split_clients | limit_(req|conn)_zone
    | working_directory | debug_\w+ | ssl_(engine|certificate_cache|object_cache_inheritable)
    | \w*send_lowat | \w+_socket_(rcv|snd)buf | (subrequest_output|scgi)_buffer_size | gunzip_buffers
    | js_(import|path|var) | lua_(package_c?path|shared_dict) | perl_modules | (ancient|modern)_browser\w*
    | http | stream | server | location | upstream
    """,
    re.VERBOSE,
)
# These are needless only with the values that give Accord's behaviour.
_NEEDLESS_VALUES: Final = {
    r"etag|chunked_transfer_encoding|http2|ssl_session_tickets|merge_slashes|ignore_invalid_headers"
    r"|(gzip|brotli)_static|fastcgi_(request_)?buffering|[a-z]+_pass_request_(body|headers)": "on",
    r"gzip|brotli|gunzip|expires|autoindex|charset|msie_refresh|mirror|http2_push\w*|http3|dav_methods"
    r"|(absolute|port_in|server_name_in)_redirect|recursive_error_pages|disable_symlinks|auth_(basic|request)"
    r"|underscores_in_headers|client_body_in_file_only|limit_(req|conn)_dry_run|proxy_protocol|ssl"
    r"|ssl_(early_data|stapling|ocsp|verify_client|reject_handshake|preread)|modsecurity|proxy_redirect"
    r"|[a-z]+_(cache|store|intercept_errors|ignore_client_abort|force_ranges|cookie_[a-z]+)": "off",
    r"server_tokens": "on|off|build",
    r"keepalive_requests": "[2-9]|[1-9][0-9]+",
    r"gzip_disable": r"msie6|.*MSIE.*",
    r"if_modified_since": "exact|before",
    r"ssl_ecdh_curve": "auto",
    r"proxy_http_version": r"1\.1",
    r"[a-z]+_pass_header": r"(?i)(?!x-accel-|status$).+",  # Accord hides no others.
    r"fastcgi_index": r"/?index\.php",
    r"fastcgi_split_path_info": r"\^?\(.*\\?\.php\)\(.*\)\??\$?",
}
# These decide nothing about who may get what, so they are only listed. The values are the reasons.
_HARMLESS: Final = {
    r"(proxy|fastcgi|uwsgi)_(cache\w*|no_cache|ignore_headers)|slice": "to cache responses, set cache",
    r"error_page|recursive_error_pages|\w+_intercept_errors": (
        'for custom pages, set error_pages = { 404 = "FILE" }'
    ),
    r"keepalive(_timeout|_requests)?|(send|client_(body|header))_timeout": "see the listener's timeouts",
    r"large_client_header_buffers|max_headers|http2_max_concurrent_streams": "see the listener's limits",
    r"http2": "Accord offers HTTP/2, unless you set the listener's http2",
    r"(gzip|brotli)_(types|disable)": "the compress plugin has its own rules; see its types",
    r"(gzip|brotli)_static": "Accord sends a compressed copy if it is next to the original",
    r"fastcgi_(index|split_path_info)": "Accord runs index.php, and splits the path after .php",
    r"proxy_http_version": "see the upstream's protocol",
    r"\w+_next_upstream\w*": "Accord has its own rules; see retries",
    r"(proxy|fastcgi|grpc)_(connect|send)_timeout|proxy_timeout": "see the upstream's timeouts",
    r"\w+_buffering": "see the upstream's buffer",
    r"proxy_(redirect|cookie_\w+)": "see redirects and cookie_path of the rewrite plugin",
    r"(proxy|grpc)_ssl_\w+": "see the upstream's tls",
    r"access_log": "Accord has its own log; see [access_log]",
    r"autoindex\w*|fancyindex\w*": "Accord lists no directories",
    r"subs?_filter\w*|ssi(_\w+)?|add_(before|after)_body|addition_types|pagespeed": (
        "Accord does not edit response bodies"
    ),
    r"zstd\w*": "the compress plugin has its own rules; see its types",
    r"otel_\w+|opentracing\w*|opentelemetry\w*": "see the trace plugin",
    r"vhost_traffic_status_(zone|filter\w*|dump|histogram_buckets)|session_log\w*": "see the metrics",
    r"dav_\w+|create_full_put_path|min_delete_depth": "Accord only reads files, so it has no WebDAV",
    r"ssl_password_file": "Accord needs a key without a passphrase",
    r"limit_conn|\w*limit_rate\w*|auth_delay": "this limit no longer applies; see the listener's limits",
    r"limit_(req|conn)_(status|log_level|dry_run)": "Accord refuses with 429",
    r"ssl_(ciphers|protocols|conf_command)": "Accord uses modern defaults; see tls_min and tls_ciphers",
    r"types": "files get their usual media types, unless you set types",
    r"health_check|match": "see the upstream's health",
    r"acme_\w+": "without the site's tls key, Accord obtains certificates itself",
    r"http3\w*": "HTTP/3 is experimental; see the listener's http3",
    r"charset\w*|\w+_charset|(absolute|port_in|server_name_in)_redirect|ignore_invalid_headers|merge_slashes"
    r"|max_ranges|if_modified_since|status_zone|valid_referers|uwsgi_\w+(?<!_pass)|brotli|gunzip|mirror\w*"
    r"|(proxy|fastcgi)_(ignore_client_abort|force_ranges|store\w*)|(proxy|fastcgi|grpc)_bind|early_hints"
    r"|ssl_(client_certificate|verify_depth|certificate_compression|key_log|ech_file)|geoip_\w+|geoip2\w*"
    r"|userid\w*|proxy_pass_trailers|add_trailer_inherit|fastcgi_catch_stderr|error_log_tag"
    r"|etag|chunked_transfer_encoding|server_tokens|msie_refresh|client_body_in_file_only|http2_push\w*"
    r"|ssl_(session_ticket\w+|stapling|ecdh_curve|early_data)|[a-z]+_pass_header"
    r"|more_(set|clear)_headers|add_trailer|mp4\w*|flv": "Accord has no such setting",
}
_TRANSLATED: Final = re.compile(
    r"""
    listen | server_name | root | alias | index | try_files | return | rewrite | if | set | break | internal
    | (proxy|fastcgi|grpc)_(pass|read_timeout|hide_header) | (proxy|grpc)_set_header | fastcgi_param
    | add_header(_inherit)? | expires | gzip | allow | deny | satisfy | auth_basic(_user_file)? | auth_request
    | auth_request_set | limit_except | limit_req | client_max_body_size | underscores_in_headers | ssl
    | ssl_certificate | ssl_certificate_key | ssl_reject_handshake | set_real_ip_from | real_ip_header
    | stub_status
    """,
    re.VERBOSE,
)
# With `off`, any other unknown feature refuses nothing, so it is listed without closing its block.
_PROTECTS_WHEN_OFF: Final = re.compile(r"[a-z]+_pass_request_[a-z]+|include")
_NAMES_CACHED_MAX: Final = 1024


def is_needless(directive: Directive) -> bool:
    """Whether Accord needs nothing in place of a directive."""
    if _NEEDLESS.fullmatch(directive.name) or is_stock_table(directive):
        return True
    values = _needless_values(directive.name)
    return values is not None and re.fullmatch(values, " ".join(directive.args)) is not None


def is_stock_table(directive: Directive) -> bool:
    """Whether this is nginx's own table of media types."""
    return directive.name == "types" and os.path.basename(directive.file) == STOCK_TYPES


def is_harmless(directive: Directive) -> bool:
    """Whether the loss of a directive opens nothing."""
    return is_needless(directive) or bool(advice_if_harmless(directive.name)) or _is_switched_off(directive)


def _is_switched_off(directive: Directive) -> bool:
    return directive.args == ("off",) and not _PROTECTS_WHEN_OFF.fullmatch(directive.name)


@lru_cache(maxsize=_NAMES_CACHED_MAX)
def _needless_values(name: str) -> str | None:
    return next((values for names, values in _NEEDLESS_VALUES.items() if re.fullmatch(names, name)), None)


@lru_cache(maxsize=_NAMES_CACHED_MAX)
def advice_if_harmless(name: str) -> str:
    """Return the remark for a directive whose loss opens nothing, or "" for any other."""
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
                each for each in block.children if not (is_translated(each.name) or is_harmless(each))
            ]
        return self._by_block[block]


def reason_for_unknown(directive: Directive) -> str:
    """Return why a directive that is in none of the lists is not translated."""
    if directive.name == "include":
        return "the file is missing here, and may have rules; import the output of nginx -T"
    if directive.name in ("uwsgi_pass", "scgi_pass"):
        return "Accord lacks this protocol; let the application listen for HTTP"
    if _is_switched_off(directive):
        return "Accord has no such setting"
    return "it has no translation, and may refuse requests"
