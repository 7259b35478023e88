"""During an upgrade, new workers run the previous version's built-in plugins until the config is loaded."""

from __future__ import annotations

from importlib import import_module

import pytest

# The internal names that the built-in plugins of 1.0.0rc6 import.
IMPORTED = {
    "lb.http.header_lists": "LIST_ITEMS_MAX remove_cookies split_cookies split_list_header",
    "lb.http.headers": "is_valid_header",
    "lb.http.name_folding": "FoldedFields",
    "lb.http.paths": "percent_decode percent_decode_lines",
    "lb.net.admission": "AdmissionQueue",
    "lb.net.ip": "client_network",
    "lb.net.tls": "client_context",
    "lb.plugin.external": """
        AUTO_HEADERS Shared Web as_utf8 body_of check_readable_header check_url check_writable_header
        claim_as_field follow library missing_package_error normalise_setting_path read_file
        reject_dollar_variables set_or_remove
    """,
    "lb.plugin.md5_crypt": "MAGIC matches",
    "lb.support.log_throttle": "LogThrottle",
}


@pytest.mark.parametrize("module", IMPORTED)
def test_names_that_the_previous_plugins_import_still_exist(module: str) -> None:
    assert set(IMPORTED[module].split()) <= vars(import_module(module)).keys()
