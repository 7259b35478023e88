"""HTTP/3 clients of a FastCGI site."""

import json
from pathlib import Path

import pytest
import trustme

from e2e.conftest import Make
from e2e.http3.test_http3 import fetch
from harness.daemons.php_fpm import php_pool, write_tree

pytestmark = [pytest.mark.http3, pytest.mark.needs("php-fpm")]

ECHO = '<?php echo json_encode($_SERVER + ["size" => strlen(file_get_contents("php://input"))]);'


def test_a_script_gets_the_body_and_the_client_of_an_http3_request(daemon: Make, tmp_path: Path) -> None:
    pem, root = tmp_path / "tls.pem", write_tree(tmp_path / "site", {"index.php": ECHO})
    trustme.CA().issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(pem)
    with php_pool(tmp_path / "fpm") as pool:
        config = (
            f'[upstream.app]\nbackends = "{pool.address}"\nprotocol = "fastcgi"\n'
            f'[route.app]\nupstream = "app"\nfiles = "{root}"\n'
            '[listener.web]\naddress = ":{port}"\n'
            f'tls = {{ cert = "{pem}", key = "{pem}" }}\nhttp3 = true\n'
        )
        one = daemon(config, workers=1).start()

        found = json.loads(fetch(one.port, "/page", POSTFIELDS="x" * 500_000)[1])

    names = ("SERVER_PROTOCOL", "HTTPS", "HTTP_HOST", "REMOTE_ADDR", "size")
    assert [found[name] for name in names] == [
        "HTTP/3.0",
        "on",
        f"127.0.0.1:{one.port}",
        "127.0.0.1",
        500_000,
    ]
