"""Runs Podman's API service and the containers' health checks, for which Podman itself needs systemd's timers.

When its input closes, also because the test was killed, it removes all containers and exits.
"""

import http.client
import json
import select
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path

SOCKET = "/run/podman.sock"
START_INTERVAL_S = 5
"""As under Docker, a container is checked more often during its start period."""


def get(path):
    connection = http.client.HTTPConnection("podman")
    with socket.socket(socket.AF_UNIX) as connection.sock:
        connection.sock.connect(SOCKET)
        connection.request("GET", f"/v4.0.0/libpod/{path}")
        response = connection.getresponse()
        return json.load(response) if response.status == 200 else None


def check(container):
    """Run a container's health check, and return the time of the next one."""
    about = get(f"containers/{container}/json")
    if not about or not (settings := about["Config"].get("Healthcheck")):
        return time.monotonic() + 30
    status = (get(f"containers/{container}/healthcheck") or {}).get("Status")
    age_s = time.time() - datetime.fromisoformat(about["State"]["StartedAt"]).timestamp()
    is_starting = status != "healthy" and age_s < settings.get("StartPeriod", 0) / 1e9
    return time.monotonic() + (START_INTERVAL_S if is_starting else settings.get("Interval", 30e9) / 1e9)


def main():
    service = subprocess.Popen(["podman", "system", "service", "--time=0", f"unix://{SOCKET}"], stdout=sys.stderr)
    while not Path(SOCKET).exists():
        assert service.poll() is None
        time.sleep(0.05)
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    checks = {}
    with ThreadPoolExecutor(16) as pool:
        while not select.select([sys.stdin], [], [], 2)[0]:
            for container in get("containers/json") or ():
                last = checks.get(start := (container["Id"], container["StartedAt"]))
                if last is None or (last.done() and last.result() <= time.monotonic()):
                    checks[start] = pool.submit(check, container["Id"])
        for kind in ("pod", "container"):
            subprocess.run(["podman", kind, "rm", "--all", "--force", "--time=0"], capture_output=True, check=False)


if __name__ == "__main__":
    main()
