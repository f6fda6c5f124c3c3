"""Words the actions that messages recommend, for the platform on which this process runs.

There are four platforms: a machine with the packages and systemd, the gateway's Compose project, its Helm chart, and
any other container. No container has sudo, systemd or apt. So a message never spells out such a command, but calls an
action:

    hint = f"{restart('core')}, and then this command again"

    packages     run `sudo systemctl restart tidegate-core`, and then this command again
    Compose      run `docker compose restart core`, and then this command again
    Kubernetes   run `kubectl rollout restart -n iot deploy/tidegate`, and then this command again
    container    restart the core service, and then this command again

An action reads the environment, so call it when the message is needed, and never in a module's constant. Its result is
plain text, which suits only this machine. If another machine will show a command, store the command without its
wording, and let the reader call the action.
"""

import os
import shlex
from typing import Final

from tidegate_runtime.container import VARIABLE, is_container

_BACKUPS: Final = "/backups"
"""Where Compose and the Helm chart mount the volume of the backups."""


def by_platform(*, packages: str, container: str, compose: str | None = None, kubernetes: str | None = None) -> str:
    """Choose among the wordings of a phrase. Compose and Kubernetes get that of any container, unless they have one."""
    if not is_container():
        return packages
    engine = os.environ[VARIABLE]
    if engine == "compose" and compose is not None:
        return compose
    if engine == "kubernetes" and kubernetes is not None and _workload():
        return kubernetes
    return container


def _in_gateway(text: str, *, otherwise: str) -> str:
    """Choose `text` under Compose and Kubernetes, where the gateway's containers and volumes are known."""
    return by_platform(packages=otherwise, container=otherwise, compose=text, kubernetes=text)


def _workload() -> str:
    """Return kubectl's arguments for the gateway, such as `-n iot deploy/tidegate`."""
    return os.environ.get("TIDEGATE_WORKLOAD", "")


# Tidegate's own commands, and their paths. The caller adds the backticks.


def as_root(command: str) -> str:
    """Return a `tidegate` command that needs the rights of the gateway's owner."""
    return by_platform(packages=f"sudo {command}", container=command)


def backup_command(folder: str = "FOLDER", *, daily: bool = False) -> str:
    """Return the command that backs up the server. A gateway in containers has its daily backups already."""
    arguments = _in_gateway(_BACKUPS, otherwise=f"{folder} --daily" if daily else folder)
    return as_root(f"tidegate server backup {arguments}")


def restore_command(folder: str = "FOLDER") -> str:
    """Return the command that restores the server. `folder` is an example, for where the folder is not known."""
    return as_root(f"tidegate server restore {_in_gateway(_BACKUPS, otherwise=folder)}")


def settings_folder() -> str:
    """Return the folder of the installed settings. A gateway in containers has it in its volume."""
    return _in_gateway(os.environ.get("TIDEGATE_ROOT", "").rstrip("/"), otherwise="") + "/etc/tidegate"


# Where to run a command. These begin a sentence about a component.


def where_tidegate_runs(machine: str = "its machine") -> str:
    """Return where to run a `tidegate` command."""
    return _in_gateway("In the container admin", otherwise=f"On {machine}")


def where_services_are_managed() -> str:
    """Return where to control a service or to read its log."""
    return by_platform(
        packages="On its machine",
        container="On its machine",
        compose="In the folder of compose.yaml",
        kubernetes="With access to Kubernetes",
    )


# Services. In an unknown container there is no command to give, so the action is described in words.


def start(service: str) -> str:
    """Return the instruction to start a service."""
    return by_platform(
        packages=f"run `systemctl start tidegate-{service}`",
        container=f"start the {service} service",
        compose=f"run `docker compose start {service}`",
        kubernetes=f"run `kubectl rollout restart {_workload()}`",
    )


def restart(service: str) -> str:
    """Return the instruction to restart a service."""
    return by_platform(
        packages=f"run `sudo systemctl restart tidegate-{service}`",
        container=f"restart the {service} service",
        compose=f"run `docker compose restart {service}`",
        kubernetes=f"run `kubectl rollout restart {_workload()}`",
    )


def stop_each(service: str) -> str:
    """Return the instruction to stop a service on all its machines. Kubernetes can't stop one container of a pod."""
    return by_platform(
        packages=f"stop each with `sudo systemctl stop tidegate-{service}`",
        container=f"stop the {service} service",
        compose=f"stop each with `docker compose stop {service}`",
        kubernetes=f"stop each with `tidegate {service} uninstall`",
    )


def check_running(service: str) -> str:
    """Return the instruction to find out whether a service runs."""
    return by_platform(
        packages=f"run `systemctl status tidegate-{service}`",
        container=f"check that the {service} service runs",
        compose=f"run `docker compose ps --all {service}`",
        kubernetes=f"run `kubectl logs {_workload()} -c {service}`",
    )


def read_log(service: str) -> str:
    """Return the instruction to read a service's log."""
    return f"{'run' if _log_command(service) else 'read'} {the_log(service)}"


def the_log(service: str, *, lines: int = 0) -> str:
    """Return a service's log as the subject or the object of a sentence."""
    command = _log_command(service, lines=lines)
    return f"`{command}`" if command else f"the log of the {service} service"


def log_hint(*services: str, lines: int) -> str:
    """Return a whole hint that leads to the end of the services' logs."""
    names = " and ".join(services) + (" services" if services[1:] else " service")
    return _log_command(*services, lines=lines) or f"see the log of the {names}"


def _log_command(*services: str, lines: int = 0) -> str:
    """Return an empty text if no command is known. A sink reports its own name, so the names are quoted."""
    units = " ".join(f"-u {shlex.quote(f'tidegate-{service}')}" for service in services)
    journal = f"journalctl {units} -n {lines}" if lines else f"journalctl {units}"
    if "edge" in services:  # an edge is not one of the gateway's containers
        return by_platform(packages=journal, container="")
    containers = shlex.join("admin" if service.startswith("backup") else service for service in services)
    selection = "--all-containers --prefix" if services[1:] else f"-c {containers}"
    tail = f" --tail {lines}" if lines else ""
    return by_platform(
        packages=journal,
        container="",
        compose=f"docker compose logs{tail} {containers}",
        kubernetes=f"kubectl logs {_workload()} {selection}{tail}",
    )


def no_service_manager() -> str:
    """Return the reason why an installed service was not started."""
    return by_platform(packages="systemd is not running here", container="nothing starts services here")


def service_started(unit: str) -> str:
    """Return the report that an installed service was started."""
    return by_platform(packages=f"{unit} is running, and starts at every boot", container=f"{unit} is running")


# The machine.


def repeat_as_root() -> str:
    """Return the instruction to run the same command with the right to use its files."""
    return by_platform(packages="run the command with sudo", container="run the command as the user who owns the files")


def run_site_doctor() -> str:
    """Return the instruction to examine a site. In a gateway's container, the site's platform is not known."""
    return by_platform(
        packages="run `sudo tidegate doctor edge`",
        container="run `tidegate doctor edge` (as root, or in the edge's container)",
    )


def set_clock(*, packages: str = "sudo timedatectl set-ntp true") -> str:
    """Return the instruction to synchronize the clock. A container has the clock of its host."""
    return by_platform(packages=packages, container="switch on NTP on the container's host")


def install_postgresql(package: str) -> str:
    """Return the instruction to get PostgreSQL's programs, which are in this Debian package."""
    return by_platform(
        packages=f"run `sudo apt install {package}`",
        container="use an image of tidegate-server that has this version of PostgreSQL",
    )
