"""A cacheable home page and a health check."""

from itertools import count

from django.http import HttpRequest, HttpResponse
from django.templatetags.static import static
from django.urls import path
from django.views.decorators.cache import cache_control

renders = count(1)


@cache_control(public=True, max_age=300)
def home(request: HttpRequest) -> HttpResponse:
    """Render a page that Accord may cache for five minutes, under the tag `home`."""
    page = f'<link rel="stylesheet" href="{static("site.css")}">\n<h1>Render number {next(renders)}</h1>\n'
    return HttpResponse(page, headers={"Cache-Tag": "home"})


def health(request: HttpRequest) -> HttpResponse:
    """Respond to Accord's health checks."""
    return HttpResponse("ok\n")


urlpatterns = [path("", home), path("healthz", health)]
