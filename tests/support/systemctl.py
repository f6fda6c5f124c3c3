"""In place of systemctl, for units below TIDEGATE_ROOT: ExecStart, Environment, LoadCredential and Type=notify."""

import os
import re
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections import deque
from contextlib import suppress
from pathlib import Path

sys.path += [str(Path(__file__).parents[2] / folder) for folder in ("", "devtools")]  # this script runs with -IS
from tests.support.forking.client import fork
from tidegate_devtools.local.pidfd import pidfd_open, pidfd_send_signal

PATIENCE_S = 300


def running_pid(root, unit):
    with suppress(FileNotFoundError, ProcessLookupError):
        pid = int((root / f"{unit}.pid").read_text())
        return 0 if select.select([pidfd_open(pid)], [], [], 0)[0] else pid
    return 0


def stop(root, unit):
    if pid := running_pid(root, unit):
        process = pidfd_open(pid)
        pidfd_send_signal(process, signal.SIGTERM)
        assert select.select([process], [], [], PATIENCE_S)[0], f"{unit} does not end"
    (root / f"{unit}.pid").unlink(missing_ok=True)


def show(root, unit):
    pid, status = running_pid(root, unit), root / f"{unit}.status"
    sys.stdout.write(f"MainPID={pid}\nStatusText={status.read_text() if status.exists() else ''}\n")


def statuses(notices, ended, file):
    """Save and yield each status text of a service, until it exits."""
    while notices in select.select([notices, ended], [], [], PATIENCE_S)[0]:
        if text := notices.recv(8192).partition(b"STATUS=")[2]:
            file.with_suffix(".new").write_bytes(text)
            file.with_suffix(".new").replace(file)
            yield text


def start(root, unit):
    credentials = root / "run/credentials" / unit
    credentials.mkdir(parents=True, exist_ok=True)
    text = (root / f"etc/systemd/system/{unit}.service").read_text().replace("%d", str(credentials))
    text += "".join(file.read_text() for file in root.glob(f"etc/systemd/system/{unit}.service.d/*.conf"))
    for name, path in re.findall(r"(?m)^LoadCredential=(\w+):(.*)", text):
        shutil.copy(path, credentials / name)
    (command,) = re.findall(r"(?m)^ExecStart=(.*)", text)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices, (root / f"{unit}.log").open("a") as log:
        notices.bind("")
        environment = os.environ | dict(re.findall(r"(?m)^Environment=(\w+)=(.*)", text))
        environment["NOTIFY_SOCKET"] = f"@{notices.getsockname()[1:].decode()}"
        words, streams = shlex.split(command), (os.open(os.devnull, os.O_RDONLY), log.fileno(), log.fileno())
        forked = fork(words, environment, streams, outlives_caller=True)
        pid = (forked or subprocess.Popen(words, env=environment, stdout=log, stderr=log)).pid
        (root / f"{unit}.pid").write_text(str(pid))
        reports = statuses(notices, pidfd_open(pid), root / f"{unit}.status")
        assert b"ready" in reports, f"{unit} does not start"
        if not os.fork():  # a child takes the later reports
            os.closerange(0, 3)
            deque(reports, 0)
            os._exit(0)


if __name__ == "__main__":
    verbs = {"start": [start], "stop": [stop], "restart": [stop, start], "disable": [stop], "show": [show]}
    for unit in (word.removesuffix(".service") for word in sys.argv[2:] if not word.startswith("-")):
        for action in (verbs | {"enable": []})[sys.argv[1]]:
            action(Path(os.environ["TIDEGATE_ROOT"]), unit)
