"""The format of a `trusted_proxies_file`."""

import pytest

from lb.config.files.list_files import LIST_BYTES_MAX, LIST_NETWORKS_MAX, parse_proxy_list


def test_comments_line_endings_and_duplicates_are_accepted() -> None:
    content = b"\xef\xbb\xbf# CDN\r\n192.0.2.0/24\r\n\n ::ffff:192.0.2.0/120 # again\n2001:DB8::1"
    assert parse_proxy_list(content) == ("192.0.2.0/24", "2001:db8::1/128")


def test_a_semicolon_starts_a_comment() -> None:
    assert parse_proxy_list(b"; 198.51.100.1\n192.0.2.0/24 ; CDN # one\n") == ("192.0.2.0/24",)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "lists no network"),
        (b"# nothing\n", "lists no network"),
        (b"<html>Bad gateway</html>", "line 1 is not"),
        (b"192.0.2.0/24\n198.51.100.0/2", "line 2 has host bits"),
        (b"192.0.2.0/24\nunix", "line 2 is not"),
        (b"\xff\0", "line 1 is not"),
        (b"::ffff:0:0/96", "every client"),
        pytest.param(b"#" * (LIST_BYTES_MAX + 1), "larger than", id="bytes"),
        pytest.param(
            b"\n".join(b"10.0.%d.%d" % divmod(n, 256) for n in range(LIST_NETWORKS_MAX + 1)),
            "more than 10,000 networks",
            id="networks",
        ),
    ],
)
def test_an_unusable_list_is_rejected_whole(content: bytes, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_proxy_list(content)
