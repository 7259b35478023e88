"""The alarms are read through the admin API, so their tests use its fixture."""

from admin.conftest import admin_api

__all__ = ["admin_api"]
