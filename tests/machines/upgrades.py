"""Rolls versions out on a lab's machines, and watches the installer at a site."""

import json
import platform
import re
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise

from tests.machines.lab import PATIENCE_S, Lab, Machine
from tests.machines.readings import Pump
from tests.support.waiting import wait_until

TRIAL_S = 90


def slow_clock(offset: str) -> str:
    """The environment in which a program's clock is wrong. With shared memory, libfaketime hangs apt's methods."""
    library = f"/usr/lib/{platform.machine()}-linux-gnu/faketime/libfaketime.so.1"
    return f"LD_PRELOAD={library} FAKETIME={offset} FAKETIME_DISABLE_SHM=1 DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1"


def shorten_trial(machine: Machine) -> None:
    machine.run(f"sudo sed -i 's/^trial_s.*/trial_s = {TRIAL_S}/' /etc/tidegate/upgrade.toml && sync")


def start_upgrade(lab: Lab, words: str) -> Future[dict[str, str]]:
    """Run `tidegate site upgrade` in the background. The result has each site's status and reason."""

    def run() -> dict[str, str]:
        printed = lab["server"].attempt(f"sudo tidegate site upgrade {words} --json --wait {PATIENCE_S - 60}").stdout
        print(printed)  # noqa: T201 # pytest shows it if the test fails
        lines = [json.loads(line) for line in printed.splitlines() if line.startswith("{")]
        return {line["site"]: f"{line['status']}: {line['reason']}".removesuffix(": ") for line in lines}

    pool = ThreadPoolExecutor(1)
    rollout = pool.submit(run)
    pool.shutdown(wait=False)
    return rollout


def wait_for_phase(machine: Machine, version: str, phase: str) -> None:
    def has_begun() -> bool:
        with suppress(OSError):
            state = json.loads(machine.path("/var/lib/tidegate-upgrade/state.json").read_text())
            return (state["version"], state["phase"]) == (version, phase)
        return False

    wait_until(has_begun, PATIENCE_S, f"{machine.name} is in the phase {phase} of {version}")


def wait_until_half_unpacked(machine: Machine) -> None:
    """Wait until dpkg is writing the package's files, and flush those that it has written."""
    library = machine.path("/usr/lib/tidegate/lib")

    def is_unpacking() -> bool:
        return any(library.glob("*/site-packages/tidegate_admin/__init__.py.dpkg-new"))

    wait_until(is_unpacking, PATIENCE_S, "dpkg unpacks", every_s=0.005, show=machine.journal)
    machine.run("sync --file-system /usr")


def assert_is_whole(machine: Machine, version: str) -> None:
    """Assert that the edge runs, and that the machine has exactly this version and the packages that it depends on."""
    assert machine.run("sudo dpkg --audit; sudo dpkg --verify tidegate-edge") == ""
    assert machine.run("tidegate --version") == f"tidegate {version}"
    assert len(machine.run("ls -d /usr/lib/tidegate/lib/* /usr/lib/tidegate/lib/*/*/*.dist-info").split()) == 2
    needed = set(re.findall(r"tidegate-edge-deps-\w+", machine.run("dpkg-query --status tidegate-edge")))
    assert set(machine.run("cd /usr/lib; ls -d tidegate-edge-deps-*").split()) == needed
    assert machine.run("systemctl is-active tidegate-edge") == "active"


def longest_pause_s(pump: Pump, since_s: float) -> float:
    """Return the longest time between two acknowledgements. It includes up to 0.3 s of the device's own pauses."""
    times_s = [acknowledged_s for _, acknowledged_s in list(pump.acknowledged.values()) if acknowledged_s > since_s]
    return max(later - earlier for earlier, later in pairwise(times_s))
