"""Finds what starts and stops a machine's services: systemd, or the containers that share its volume."""

from pathlib import Path
from typing import Protocol

from tidegate_admin.install import systemd
from tidegate_admin.install.containers.requests import Containers
from tidegate_runtime.container import is_container


class ServiceManager(Protocol):
    """Each method takes a unit's name, and raises `RefusedError` if it fails."""

    def start(self, unit: str) -> None:
        """Start or restart a service now, and whenever its machine or container starts."""

    def stop(self, unit: str) -> None:
        """Stop a service for the moment."""

    def disable(self, unit: str) -> None:
        """Stop a service until the next `start`."""

    def reload(self) -> None:
        """Notice that a unit was removed."""

    def state(self, unit: str) -> systemd.ServiceState:
        """Return whether a service runs, and its last report."""


def manager_of(root: Path) -> ServiceManager | None:
    """Return None if the operator has to start the services."""
    if systemd.is_booted(root):
        return systemd.Systemd(root)
    return Containers(root) if is_in_containers(root) else None


def is_in_containers(root: Path) -> bool:
    """Whether the services run in other containers, whose processes and ports this one can't see."""
    return is_container() and Containers(root).folder.is_dir()
