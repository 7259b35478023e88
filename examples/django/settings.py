"""The Django settings that matter behind a reverse proxy."""

from pathlib import Path

BASE_DIR = Path(__file__).parent
SECRET_KEY = "for this example only"
ROOT_URLCONF = "urls"
INSTALLED_APPS = ["django.contrib.staticfiles"]
MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]

# Accord preserves the Host header, and sets X-Forwarded-Proto.
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")

STATIC_URL = "/static/"
STATIC_ROOT = BASE_DIR / "static"
STATICFILES_DIRS = [BASE_DIR / "assets"]
# Pages link to file names with a content hash, so browsers can cache the files indefinitely.
STORAGES = {"staticfiles": {"BACKEND": "django.contrib.staticfiles.storage.ManifestStaticFilesStorage"}}
