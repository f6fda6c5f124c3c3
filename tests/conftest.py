"""Defines the options, markers and fixtures that apply to all tests."""

import gc
import logging
import os
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
import structlog
from hypothesis import HealthCheck, settings
from paho.mqtt import client as paho
from xdist.scheduler import LoadFileScheduling

from tests.release.deadline import Deadline
from tests.release.record import Recorder
from tests.support import peers
from tests.support.client_sockets import closed_when_freed
from tests.support.cpu_times import CpuTimes
from tests.support.forking import client
from tests.support.forking.running import fork_server
from tests.support.homes import private_home

pytest_plugins = ["tests.support.socket_leaks"]

# A busy machine is no failure. All else stays as Hypothesis has it: in CI it tries the same examples each time.
settings.register_profile("tidegate", settings(), deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("tidegate")

WAITING = {
    "tests/bridge/test_commands.py",
    "tests/bridge/test_uplink_over_broker.py",
    "tests/bridge/test_uplink_over_endpoint.py",
    "tests/bridge/test_with_edges.py",
    "tests/core/server/test_cluster_admin.py",
    "tests/core/server/test_voters.py",
    "tests/edge/test_broker.py",
    "tests/edge/test_event_log_limits.py",
    "tests/edge/test_uplink.py",
    "tests/faults/test_broker_between.py",
    "tests/faults/test_cluster_backup.py",
    "tests/faults/test_cluster_rollback.py",
    "tests/faults/test_cluster_refusals.py",
    "tests/faults/test_frozen_parts.py",
    "tests/faults/test_history.py",
    "tests/faults/test_refused_batches.py",
    "tests/faults/test_restored_card.py",
    "tests/interop/test_kafka_clients.py",
    "tests/sdk/test_consumer.py",
    "tests/sdk/test_consumer_groups.py",
    "tests/sim/test_fleet_and_broker.py",
    "tests/sim/test_fleet_and_endpoint.py",
    "tests/sinks/test_mqtt.py",
    "tests/sinks/test_postgres.py",
    "tests/admin/observe/test_audit.py",
    "tests/admin/observe/test_cluster.py",
    "tests/admin/observe/test_one_node.py",
    "tests/tui/tail/test_stories.py",
}
"""They wait for elections, rebalances and timeouts, and compute for a fifth of their time."""


NOT_QUICK = ("tests/containers/", "tests/e2e/", "tests/faults/", "tests/interop/", "tests/machines/")
"""These folders run whole gateways, inject faults or use other projects' programs. `make test` leaves them out."""

RUN_FOLDER_VARIABLE = "PYTEST_RUN_FOLDER"


def pytest_addoption(parser):
    parser.addoption("--quick", action="store_true", help="run only the short tests that need nothing beyond pip")
    parser.addoption("--not-quick", action="store_true", help="run only the tests that --quick leaves out")
    parser.addoption("--deadline", type=float, metavar="UNIX_TIME", help="start no test after this time")
    parser.addoption("--reverse", action="store_true", help="run the last test first, to show a dependence on order")
    parser.addoption("--real-start", action="store_true", help="start each process anew, and fork none")
    parser.addoption("--cpu-times", type=int, metavar="N", help="show the N files that use the most CPU time")
    parser.addoption("--record", type=Path, metavar="FILE", help="add outcomes to FILE, and leave out what has passed")


def pytest_configure(config):
    config.addinivalue_line("markers", "containers: like `packages`, for the container images")
    peers.are_forbidden = config.getoption("quick")
    if record := config.getoption("record"):
        config.pluginmanager.register(Recorder(config, record.absolute()))
    if deadline_s := config.getoption("deadline"):
        config.pluginmanager.register(Deadline(deadline_s))
    # Each worker gets an empty home and /etc, so no test finds a real context, or another worker's `tidegate dev`.
    home = tempfile.TemporaryDirectory(prefix="tidegate-home-")
    config.add_cleanup(home.cleanup)
    os.environ.update(private_home(Path(home.name)))
    for name in ("TIDEGATE_CONTEXT", "TIDEGATE_DEV_DATA_DIR"):
        os.environ.pop(name, None)
    stack = ExitStack()
    config.add_cleanup(stack.close)
    if not hasattr(config, "workerinput"):
        os.environ[RUN_FOLDER_VARIABLE] = stack.enter_context(tempfile.TemporaryDirectory(prefix="tidegate-run-"))
    server_pid = stack.enter_context(fork_server())
    if files_max := config.getoption("cpu_times"):
        config.pluginmanager.register(CpuTimes(files_max, server_pid))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    with pytest.MonkeyPatch.context() as patch:
        if item.get_closest_marker("real_start") or item.config.getoption("real_start"):
            patch.delenv(client.VARIABLE)
        return (yield)


@pytest.fixture(scope="session")
def run_folder():
    """A folder that all workers share. Unlike pytest's temporary folders, it is removed after the run."""
    return Path(os.environ[RUN_FOLDER_VARIABLE])


@pytest.fixture(autouse=True)
def _own_log_settings():
    """A command that runs inside a test must not leave later tests with loggers that write to its closed output."""
    configure, root = structlog.configure, logging.getLogger()
    level = root.level
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(structlog, "configure", lambda **given: configure(**given | {"cache_logger_on_first_use": False}))
        yield
    structlog.reset_defaults()
    for handler in tuple(root.handlers):
        if isinstance(handler.formatter, structlog.stdlib.ProcessorFormatter):
            root.removeHandler(handler)
    root.setLevel(level)
    logging.captureWarnings(False)


@pytest.fixture(autouse=True, scope="session")
def _pahos_wake_up_sockets():
    """paho-mqtt closes them only in the client's finalizer, which the garbage collector may run after theirs."""
    new_pair = paho._socketpair_compat
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(paho, "_socketpair_compat", lambda: tuple(map(closed_when_freed, new_pair())))
        yield


def pytest_ignore_collect(collection_path, config):
    folder = f"{collection_path.relative_to(config.rootpath).as_posix()}/"
    return (config.getoption("quick") and folder in NOT_QUICK) or None


def pytest_itemcollected(item):
    if item.nodeid.startswith("tests/containers/"):
        item.add_marker("containers")
        if not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(1800))  # the first test waits for the build


def pytest_collection_modifyitems(config, items):
    if config.getoption("quick") or config.getoption("not_quick"):
        left_out = {item for item in items if _is_quick(item) != config.getoption("quick")}
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]
    if config.getoption("reverse"):
        items.reverse()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _without_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return _without_skip((yield))


def _without_skip(report):
    """CI has everything that a test can need, so there a skip is a failure."""
    if report.skipped and os.environ.get("TIDEGATE_REQUIRE_PEERS") == "1":
        report.outcome = "failed"
        report.longrepr = f"No test may skip with TIDEGATE_REQUIRE_PEERS=1: {report.longrepr}"
    return report


def _is_quick(item):
    return not (item.nodeid.startswith(NOT_QUICK) or any(map(item.get_closest_marker, ("slow", "long", "peer"))))


class Scheduling(LoadFileScheduling):
    """A file at a time, but one worker gets all of `WAITING`: it adds little to the load of the others."""

    def _split_scope(self, nodeid: str) -> str:
        path = super()._split_scope(nodeid)
        return "waiting" if path in WAITING else path


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    return Scheduling(config, log) if config.getvalue("dist") == "loadfile" else None


def pytest_make_parametrize_id(val):
    """A megabyte of bad input is no name for a test."""
    return f"{len(val)} long" if isinstance(val, str | bytes) and len(val) > 1000 else None


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    gc.disable()  # importing makes little garbage, and much to search through
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_finish() -> None:
    """A search for garbage through all tests and imports would stall the nodes that run in a test's process."""
    gc.collect()
    gc.freeze()
