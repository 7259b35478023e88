"""A redirect table in a running instance: its file takes effect only through a reload."""

import os
import signal

import pytest

from harness.daemons.daemon import until
from harness.daemons.programs import lb

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
[site.shop]
host = "*"
tls = false
backends = "BACKEND"
plugins = [
  { use = "header_filter", deny.user-agent = "*Bot*" },
  { use = "redirect_map", file = "moved.map", keep_query = true },
]
route.robots = { path = "=/robots.txt", skip = ["header_filter", "redirect_map"] }
"""


@pytest.mark.expects_crash
def test_table_changes_only_with_a_reload(daemon, backends):
    one = daemon(CONFIG.replace("BACKEND", backends[0].address), workers=1)
    (file := one.directory / "moved.map").write_text("/café /new?a=1#top;\n")
    one.start()

    def target():
        return one.ask("/caf%c3%a9?b=2").headers["Location"]

    assert target() == "/new?a=1&b=2#top"
    assert one.ask("/robots.txt;a").status == 200, "neither plugin makes other spellings suspicious"
    body = {"method": "GET", "url": f"http://a.test:{one.port}/caf%C3%A9"}
    assert "the target is /new" in one.admin("/v1/explain", "POST", body=body).text

    file.write_text("/café")
    [worker] = one.workers()
    os.kill(worker, signal.SIGKILL)
    until(lambda: one.workers() not in ([], [worker]), "a new worker")
    assert target() == "/new?a=1&b=2#top"

    file.write_text("/café /newer\n")
    assert "moved.map has new content" in lb(one, "config", "diff").out
    assert lb(one, "reload").status == 0
    assert target() == "/newer?b=2"
