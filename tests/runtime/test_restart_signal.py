"""A service stops for a requested restart whichever signals its parent has blocked."""

import subprocess
import sys

PROGRAM = """
import asyncio, signal
from tidegate_runtime.signals import run_until_stopped, stop_deadline, stop_for_restart_after

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
with stop_deadline():
    stop_for_restart_after(lambda: None)
    run_until_stopped(asyncio.sleep(3600))
"""


def test_a_service_stops_for_a_restart_although_it_inherits_a_blocked_signal():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
