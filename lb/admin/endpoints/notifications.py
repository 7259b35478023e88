"""The operation that tests the webhook for notifications."""

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.alarm_api import AlarmApi
from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.controller_api import ControllerApi
from lb.admin.framework.middleware import JsonResponse, respond
from lb.admin.framework.operation_decorator import Operation, Permission


class NotificationHandlers:
    """The handler for `/v1/notify/test`."""

    def __init__(self, instance: ControllerApi, alarms: AlarmApi) -> None:
        self._instance = instance
        self._alarms = alarms

    @Operation("POST", "/v1/notify/test", Permission.ADMIN)
    async def send_test(self, request: web.Request) -> JsonResponse[api.NotifyResult]:
        """Send a test message from this instance to its webhook."""
        settings = self._instance.config.notify
        name = self._instance.name
        if settings is None:
            hint = "set notify.url in its config file, and run `lb reload`"
            raise ApiProblem("conflict", f"{name} has no webhook, so no message was sent", hint)
        error = await self._alarms.send_test(settings)
        return respond({"instance": name, "delivered": not error, "error": error or None})
