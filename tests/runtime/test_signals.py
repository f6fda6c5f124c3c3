"""A signal ends a service within its deadline, wherever the service is."""

import signal
import subprocess
import sys
from subprocess import PIPE

import pytest

from tidegate_runtime.signals import REPORT_S

pytestmark = pytest.mark.slow

_SERVICE = """
import asyncio, signal, sys, threading, time
from tidegate_runtime import signals
from tidegate_runtime.observability.logs import LogSettings, configure_logs
configure_logs(LogSettings())
signals._stop.deadline_s, signals.REPORT_S = map(float, sys.argv[2:])

def ready():
    print(flush=True)

async def stops():
    ready()
    await asyncio.Event().wait()

async def waits_in_its_cleanup():
    try:
        await stops()
    finally:
        await asyncio.Event().wait()

async def blocks_the_loop():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # as in a call to a disk that hangs
    ready()
    time.sleep(600)

async def leaves_a_thread():
    def leaves_a_thread():
        time.sleep(600)
    threading.Thread(target=leaves_a_thread).start()
    await stops()

async def fills_stderr():
    ready()
    print("x" * 1_000_000, file=sys.stderr)

async def restarts():
    try:
        await stops()
    finally:
        signals.replace_process({})

async def has_begun_a_restart():
    try:
        is_running.set()
        await asyncio.Event().wait()
    finally:
        ready()
        sys.stdin.read()
        signals.replace_process({})

with signals.stop_deadline():
    is_running = threading.Event()
    signals.stop_for_restart_after(is_running.wait)
    if sys.argv[1] == "starts":
        ready()
        while True:
            time.sleep(0.1)
    signals.run_until_stopped(globals()[sys.argv[1]]())
"""


def stop(state, deadline_s, report_s=REPORT_S):
    command = [sys.executable, "-c", _SERVICE, state, str(deadline_s), str(report_s)]
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True) as service:
        try:
            service.stdout.readline()
            service.send_signal(signal.SIGTERM)
            service.stdin.close()
            return service.wait(60), service.stdout.read() + service.stderr.read()
        finally:
            service.kill()


@pytest.mark.parametrize("state", ["starts", "stops", "restarts", "has_begun_a_restart"])
def test_a_service_that_stops_in_time_exits_with_code_0(state):
    assert stop(state, 600) == (0, "")


@pytest.mark.parametrize("state", ["waits_in_its_cleanup", "blocks_the_loop", "leaves_a_thread"])
def test_a_stop_that_hangs_fails_and_says_where(state):
    code, log = stop(state, 0.5, report_s=30)  # the process exits as soon as it has written the log line
    assert code == 1
    assert "stop_timed_out" in log
    assert state in log


def test_a_log_that_nobody_reads_does_not_hold_the_exit_up():
    assert stop("fills_stderr", 0.1)[0] == 1


@pytest.mark.peer
def test_the_first_process_of_a_container_stops_before_the_command_is_loaded():
    script = "import os, signal, tidegate_cli; os.kill(1, signal.SIGTERM) if os.getpid() == 1 else None"
    command = ["unshare", "--map-root-user", "--pid", "--fork", sys.executable, "-c", script]
    assert subprocess.run(command, timeout=60, check=False).returncode == 128 + signal.SIGTERM
