"""Combines the alarms of an instance with their notifications."""

from lb.admin.controller_api import ControllerApi
from lb.admin.peers.cluster_figures import ClusterFigures
from lb.alarms.monitor import AlarmMonitor
from lb.alarms.notifier import Notifier
from lb.config.sections.notify import Notify


class AlarmService:
    """
    Implements `admin.alarm_api.AlarmApi`.

    Attributes:
        tasks: The background tasks. The admin server runs them with the samplers whose figures they read.
    """

    def __init__(self, instance: ControllerApi, figures: ClusterFigures) -> None:
        self.monitor = AlarmMonitor(instance, figures)
        self.notifier = Notifier(instance, self.monitor)
        self.tasks = self.monitor.run, *self.notifier.tasks

    async def send_test(self, settings: Notify) -> str:
        """See `Notifier.send_test`."""
        return await self.notifier.send_test(settings)
