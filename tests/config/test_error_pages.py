"""Custom error pages are loaded and validated with the config, and displayed by file name."""

from config.harness import ConfigDir
from lb.config.display.key_docs import render_config
from lb.config.files.error_pages import PAGE_BYTES_MAX
from lb.config.sections.schema import Config
from lb.config.values.secrets import DUMP_PLAINTEXT

LISTENER = """
[listener.web]
address = ":80"
error_pages = { 502 = "down.html" }
"""


def test_page_is_loaded_with_the_config_and_shown_by_name(workdir: ConfigDir) -> None:
    workdir.write("<h1>Soon</h1>", "down.html")
    loaded = workdir.load(LISTENER)

    assert loaded.config.listener["web"].pages["502"]["text"] == "<h1>Soon</h1>"
    # Listing the file lets changes be detected.
    assert str(workdir.path / "down.html") in loaded.files
    assert "Soon" not in render_config(loaded.config)
    plain = loaded.config.model_dump(mode="json", context=DUMP_PLAINTEXT)
    assert Config.model_validate(plain) == loaded.config


def test_invalid_pages_are_rejected(workdir: ConfigDir) -> None:
    assert workdir.messages(LISTENER) == [f"4:23 {workdir.path}/down.html: No such file or directory"]
    workdir.write("x" * (PAGE_BYTES_MAX + 1), "down.html")
    assert workdir.messages(LISTENER) == [
        f"4:23 {workdir.path}/down.html: the error page is larger than 64 KiB"
    ]
    assert workdir.messages(LISTENER.replace("502", "200")) == ['4:17 "200" is not an error status code']


def test_replace_errors_requires_a_page_for_each_status(workdir: ConfigDir) -> None:
    workdir.write("<h1>Soon</h1>", "down.html")
    assert workdir.load(LISTENER + "replace_errors = 502").config.listener["web"].replace_errors
    assert workdir.messages(LISTENER + "replace_errors = [502, 503]") == [
        "5:18 error_pages has no page for 503"
    ]


def test_php_script_is_rejected_because_its_source_would_be_sent(workdir: ConfigDir) -> None:
    workdir.write("<?php", "down.PHP")
    (workdir.path / "down.html").symlink_to("down.PHP")

    for name in ("down.PHP", "down.html"):
        [message] = workdir.messages(LISTENER.replace("down.html", name))
        assert "the source of this PHP script" in message
