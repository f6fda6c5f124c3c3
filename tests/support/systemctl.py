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
from pathlib import Path

PATIENCE_S = 300


def stop(root, unit):
    file = root / f"{unit}.pid"
    if file.exists():
        process = os.pidfd_open(int(file.read_text()))
        signal.pidfd_send_signal(process, signal.SIGTERM)
        assert select.select([process], [], [], PATIENCE_S)[0], f"{unit} does not end"
        file.unlink()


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
        pid = subprocess.Popen(shlex.split(command), env=environment, stdout=log, stderr=log).pid
        (root / f"{unit}.pid").write_text(str(pid))
        ended, notice = os.pidfd_open(pid), b""
        while b"STATUS=ready" not in notice:
            assert select.select([notices, ended], [], [], PATIENCE_S)[0] == [notices], f"{unit} does not start"
            notice = notices.recv(1024)


if __name__ == "__main__":
    verbs = {"start": [start], "stop": [stop], "restart": [stop, start], "disable": [stop]}
    for unit in (word.removesuffix(".service") for word in sys.argv[2:] if not word.startswith("-")):
        for action in (verbs | {"enable": []})[sys.argv[1]]:
            action(Path(os.environ["TIDEGATE_ROOT"]), unit)
