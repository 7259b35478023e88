"""An outlier probe runs no FastCGI script that a client can choose."""

import pytest

from lb.http.files.script_call import ScriptCall
from lb.model import FastCgi, Route
from lb.proxy.backends.outlier_probe import probe_script, probe_script_name

MISSING = b"lb-outlier-probe.php"


@pytest.mark.parametrize(
    ("route", "expected"),
    [
        (Route("site", fastcgi=FastCgi()), b"index.php"),
        (Route("site", fastcgi=FastCgi("app.php")), b"app.php"),
        (Route("site", fastcgi=FastCgi("")), b"index.php"),
        (Route("site", fastcgi=FastCgi("", scripts=("/job.php",))), MISSING),
        (Route("job", path="/job.php", fastcgi=FastCgi(), inherits_destination=True), b"index.php"),
        (Route("job", path="/job", fastcgi=FastCgi("job.php"), inherits_destination=True), MISSING),
        (Route("job", path="/jobs/", fastcgi=FastCgi()), MISSING),
        (Route("job", methods=("POST",), fastcgi=FastCgi("job.php")), MISSING),
    ],
)
def test_probe_runs_the_home_page_or_nothing(route: Route, expected: bytes) -> None:
    failed = ScriptCall("job.php", "job.php", "/srv", b"/job.php", b"/send", {})

    script = probe_script(failed, probe_script_name(route))

    assert script is not None
    assert (script.file, script.url, script.path_info) == (b"/srv/" + expected, b"/" + expected, b"")
