"""Rewords Tidegate's own messages for a container, which has no sudo, systemd or apt.

Write each message for a machine with the packages. `reworded` is applied where messages leave the program: to stderr,
the help, alerts, doctor's findings and the hints in logs. It is never applied to data. A test finds the messages that
need a new rule here.
"""

from __future__ import annotations

import os
import re
from typing import Final

from tidegate_runtime.container import VARIABLE, is_container

_PHRASES: Final = {
    ", and starts at every boot": "",
    "a systemd service that runs at every boot": "the service",
    "the systemd service": "the service",
    "and remove its systemd unit": "and uninstall it",
    "systemd is not running here": "nothing starts services here",
    "systemd is not running, so": "nothing starts services here, so",
    "; under systemd, list the folder in ReadWritePaths=": "; in a container, put the folder on a writable volume",
    ", such as with `sudo apt clean`": " on the host",
    " (`sudo apt install postgresql`)": "",
    "; on Debian, `apt install default-jre-headless`": "",
    " (sudo ss -ltnp)": " on the host",
    "from the apt repository": "from the package repository",
    "tidegate-edge and an apt repository": "tidegate-edge and its repository",
    "the command with sudo on the server": "the command on the server, with the operator's context",
    "run the command with sudo": "run the command as the user who owns the files",
    "run it with sudo and --system": "run it with --system",
    "disk, and use sudo": "disk, and let the container's user read it",
    "ssh {host} sudo systemctl restart tidegate-core": "ssh {host} docker restart tidegate-core",
    "sudo timedatectl set-ntp true, or install chrony": "switch on NTP on the container's host",
    "run `sudo timedatectl set-ntp true` here": "switch on NTP on the container's host",
    "sudo timedatectl set-ntp true": "switch on NTP on the container's host",
    "timedatectl set-ntp true": "switch on NTP on the container's host",
    "timedatectl status": "check the clock of the container's host",
    "the clock with `timedatectl`": "the clock of the container's host",
    "sudo systemctl start tidegate-backup": "tidegate server backup /backups",
}
_PATTERNS: Final = {
    r"run `sudo apt install postgresql[^`]*`": "use an image of tidegate-server that has this version of PostgreSQL",
    r"sudo install -d -o \$USER (.+), or choose": r"mount a volume at \1 that the container's user owns, or choose",
    r"LimitNOFILE=(\S+) in the systemd unit, or ulimit -n \S+ as root": r"raise the container's ulimit nofile to \1",
    r"([Aa]t the site, run `)sudo (tidegate [^`]+`)": r"\1\2 (as root, or in the edge's container)",
}
_SUDO: Final = r"(?m)(?:^|(?<=`)|(?<=[ :|] ))sudo (tidegate\b[^`\n]*)"
"""A command starts a line, or follows a backtick, a colon or a pipe. A name in a sentence or in quotes does not."""
_ITS_MACHINE: Final = r"On (?:its|the bridge's) machine, (?=(?:run )?`(?:sudo )?(tidegate|journalctl|systemctl) )"
_BEFORE_SETTINGS: Final = (
    r"(?:tidegate (?:sink|alarms) [a-z ]+ --config|pki show|copy it to|(?:settings|installed|contexts,|_streams) in)"
    r" (?=/etc/tidegate\b)"
)
"""A gateway's settings are in its volume. An error about a file that the user has named keeps its path."""
_LOG: Final = r"([Rr]un |[Ss]ee |and )?(`?)journalctl((?: -u tidegate-[\w-]+)+)(?: -n (\d+))?\2"
_CONTROL: Final = r"([Rr]un:? |stop each with )?(`?)(?:sudo )?systemctl (start|stop|restart|status) tidegate-([\w-]+)\2"


def reworded(message: str) -> str:
    """Return a message with commands that work where this process runs. Outside a container, it stays as it is."""
    if not is_container():
        return message
    for phrase, replacement in _PHRASES.items():
        message = message.replace(phrase, replacement)
    for pattern, replacement in _PATTERNS.items():
        message = re.sub(pattern, replacement, message)
    if _engine():
        message = re.sub(_ITS_MACHINE, _place, message)
        root = os.environ.get("TIDEGATE_ROOT", "").rstrip("/")
        message = re.sub(_BEFORE_SETTINGS, lambda found: found[0] + root, message)
    return re.sub(_CONTROL, _control, re.sub(_LOG, _log, re.sub(_SUDO, _own_command, message)))


def _workload() -> str:
    """Return kubectl's arguments for the gateway, such as `-n iot deploy/tidegate`."""
    return os.environ.get("TIDEGATE_WORKLOAD", "")


def _engine() -> str:
    """Return `compose` or `kubernetes` if the names of the containers are known."""
    engine = os.environ[VARIABLE]
    return engine if engine == "compose" or (engine == "kubernetes" and _workload()) else ""


def _place(found: re.Match[str]) -> str:
    if found[1] == "tidegate":
        return "In the container admin, "
    return "In the folder of compose.yaml, " if _engine() == "compose" else "With access to Kubernetes, "


def _own_command(found: re.Match[str]) -> str:
    if not _engine():
        return found[1]
    if _engine() == "compose" and found[1].endswith(" /mnt/backup --drill"):
        return "docker compose run --rm drill"
    return re.sub(r"^(tidegate server \w+) (?:FOLDER|/mnt/backup)(?: --daily)?(?!\S)", r"\1 /backups", found[1])


def _log(found: re.Match[str]) -> str:
    verb, quote, units, lines = found.groups("")
    services = units.split(" -u tidegate-")[1:]
    if not _engine() or "edge" in services:  # an edge is not one of the gateway's containers
        verb = {"Run ": "Read ", "run ": "read ", "and ": "and read ", "": "" if quote else "see "}.get(verb, verb)
        return f"{verb}the log of the {' and '.join(services)} service{'s' if services[1:] else ''}"
    names = ["admin" if one.startswith("backup") else one for one in services]
    tail = lines and f" --tail {lines}"
    if _engine() == "compose":
        return f"{verb}{quote}docker compose logs{tail} {' '.join(names)}{quote}"
    which = "--all-containers --prefix" if names[1:] else f"-c {names[0]}"
    return f"{verb}{quote}kubectl logs {_workload()} {which}{tail}{quote}"


def _control(found: re.Match[str]) -> str:
    verb, quote, action, name = found.groups("")
    if not _engine() or name == "edge":
        words = f"check that the {name} service runs" if action == "status" else f"{action} the {name} service"
        return words.capitalize() if verb.istitle() else words
    if _engine() == "compose":
        command = f"docker compose {'ps --all' if action == 'status' else action} {name}"
    elif action == "stop":  # Kubernetes can't stop one container of a pod
        command = f"tidegate {name.replace('-', ' ', 1)} uninstall"
    elif action == "status":
        command = f"kubectl logs {_workload()} -c {name}"
    else:
        command = f"kubectl rollout restart {_workload()}"
    return f"{verb}{quote}{command}{quote}"
