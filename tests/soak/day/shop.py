"""
The Django site, for `gunicorn shop`. It runs in its own environment.

`SHOP_RELEASE` names the release, and `SHOP_DATABASE_HOSTS` lists the instances that lead to the database.
With `SHOP_DEFECT=pages`, only the health check works. With `SHOP_DEFECT=health`, nothing does.
"""

import os
import threading

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import InterfaceError, OperationalError, models
from django.db.utils import InternalError
from django.http import HttpResponse
from django.urls import path
from django.utils.deprecation import MiddlewareMixin
from django.views.decorators.cache import cache_control
from django.views.decorators.http import require_POST

DEFECT = os.environ["SHOP_DEFECT"]
PAYMENT_S = 0.2  # An order takes this long, so that some are in flight when a backend is killed.

settings.configure(
    SECRET_KEY="for this test only",
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    SECURE_PROXY_SSL_HEADER=("HTTP_X_FORWARDED_PROTO", "https"),
    MIDDLEWARE=["django.middleware.common.CommonMiddleware", f"{__name__}.ReleaseMiddleware"],
    # By default, Django connects for each request. An upgrade of Accord closes long-lived connections.
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": "postgres",
            "USER": "postgres",
            "HOST": os.environ["SHOP_DATABASE_HOSTS"],
            "PORT": 5000,
            "OPTIONS": {"load_balance_hosts": "random", "sslmode": "disable", "gssencmode": "disable"},
        }
    },
    LOGGING={
        "version": 1,
        "handlers": {"stderr": {"class": "logging.StreamHandler"}},
        "root": {"handlers": ["stderr"]},
    },
)


class ReleaseMiddleware(MiddlewareMixin):
    """Names the release in every response, reports database errors, and adds the release's defect."""

    def process_request(self, request):
        is_broken = DEFECT == "health" or (DEFECT == "pages" and request.path != "/healthz")
        return HttpResponse("broken", status=500) if is_broken else None

    def process_exception(self, request, error):
        if isinstance(error, InterfaceError | InternalError | OperationalError):
            return HttpResponse(f"database error: {error}", status=500)
        return None

    def process_response(self, request, response):
        response["X-Release"] = os.environ["SHOP_RELEASE"]
        return response


application = get_wsgi_application()


class Order(models.Model):
    """`reference` is not unique, so that a repeated POST request leaves two rows."""

    reference = models.TextField()

    class Meta:
        app_label = "shop"


@cache_control(public=True, max_age=5)
def home(request):
    return HttpResponse("<h1>Shop</h1>\n" * 200)


def search(request):
    return HttpResponse("<li>A chair</li>\n" * 500)


@require_POST
def order(request):
    threading.Event().wait(PAYMENT_S)
    return HttpResponse(Order.objects.create(reference=request.body.decode()).reference)


def receipt(request, reference):
    return HttpResponse(reference, status=200 if Order.objects.filter(reference=reference).exists() else 404)


urlpatterns = [
    path("", home),
    path("search", search),
    path("orders", order),
    path("orders/<reference>", receipt),
    path("healthz", lambda request: HttpResponse("ok")),
]
