"""`lb explain` for routes that serve static files."""

from pathlib import Path

import pytest

from lb.admin.explain.disk import LocalDisk
from lb.admin.explain.explain import DecodedSnapshot, ExplainRequest, explain_request
from lb.admin.explain.explain_target import TargetExplainer
from lb.model import Files, Listener, Respond, Route, Upstream, WorkerConfig

pytestmark = pytest.mark.core


@pytest.mark.parametrize(
    ("method", "path", "upstream", "status", "expected"),
    [
        ("GET", "/s/a.css", None, 200, "contains a.css"),
        ("GET", "/s/", None, 404, "index.html: no such file"),
        ("GET", "/s/about", None, 200, "contains about"),
        ("GET", "/s/report", "app", 404, "report.html is protected by route.guard"),
        ("GET", "/s/docs", None, 404, "docs"),
        ("GET", "/s/b.css", None, 404, "b.css: no such file"),
        ("GET", "/s/b.css", "app", None, "b.css: no such file"),
        ("GET", "/s/.env", None, 404, "does not match allow_dotfiles"),
        ("POST", "/s/a.css", None, 405, "only for GET and HEAD"),
        ("POST", "/s/a.css", "app", None, "is the most specific match"),
    ],
)
def test_explain_reflects_the_contents_of_the_directory(
    tmp_path: Path, method: str, path: str, upstream: str | None, status: int | None, expected: str
) -> None:
    (tmp_path / "a.css").write_text("a")
    (tmp_path / "about.html").write_text("b")
    (tmp_path / "report.html").write_text("c")
    (tmp_path / "docs").mkdir()
    (tmp_path / ".env").write_text("secret")
    route = Route("site", path="/s/", upstream=upstream, files=Files(str(tmp_path)))
    guard = Route("guard", path="/s/report.html", respond=Respond(403))
    plans = WorkerConfig("a", "lb", (Listener("web", ()),), (route, guard), (Upstream("app"),))
    plain, rules, routed = explain_request(ExplainRequest(method, path), DecodedSnapshot(plans, {}, {}, 1))

    explanation = TargetExplainer(plans, plans.routes, rules.router, LocalDisk(())).explain(plain, routed)

    assert explanation["status"] == status
    assert expected in explanation["reason"]
