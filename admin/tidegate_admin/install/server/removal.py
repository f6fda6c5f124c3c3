"""Implements `tidegate server uninstall`."""

from collections.abc import Iterator

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.schedule import Schedule
from tidegate_wire.errors import ConfigError


def uninstall_server(layout: ServerLayout) -> Iterator[str]:
    """Remove the backup's timer, the sinks, the bridge and the core node, and yield each unit. All files stay.

    Raises:
        TidegateError: nothing is installed, or systemctl failed. The command can be repeated.
    """
    schedule, installed = Schedule(layout.root), layout.installed()
    if not installed and not schedule.timer.exists():
        raise ConfigError(f"nothing is installed: {schedule.timer.parent} has no core node, bridge or sink")
    services = [layout.installation(name) for name in reversed(installed)]
    for service in services:  # all stop before any unit goes, or the backup could record a server that is half removed
        if service.is_managed:
            service.stop()
    if schedule.timer.exists():
        schedule.uninstall()
        yield schedule.timer.name
    for service in services:
        service.uninstall()
        yield service.unit.stem
