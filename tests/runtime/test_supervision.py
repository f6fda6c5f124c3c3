"""Tests that no task of a component fails unnoticed, and that no client's task ends the component."""

import ast
import asyncio
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from tests.bridge.conftest import Stage
from tests.edge.support import edge_settings
from tests.support.ports import free_port
from tests.support.waiting import until
from tidegate_bridge import service as bridge
from tidegate_bridge.settings import BridgeSettings
from tidegate_broker import MqttEndpoint
from tidegate_core import service as core
from tidegate_core.settings import CoreSettings
from tidegate_edge import service as edge
from tidegate_runtime import tasks
from tidegate_runtime.address import Address
from tidegate_runtime.tasks import spawn, spawn_awaited, spawn_for_client, supervised
from tidegate_sinks.parquet import service as parquet
from tidegate_sinks.parquet.settings import ParquetSettings

ROOT = Path(__file__).parents[2]
Run = Callable[[], Coroutine[Any, Any, None]]


class PlantedError(Exception):
    pass


async def fail() -> None:
    raise PlantedError


def forever() -> Coroutine[Any, Any, Any]:
    return asyncio.Event().wait()


@pytest.mark.slow
def test_components_start_tasks_only_through_the_tasks_module():
    """A TaskGroup is allowed, because it raises its tasks' errors in the task that owns it."""
    found = []
    for folder in ("alarms", "bridge", "broker", "core", "edge", "runtime", "sinks"):
        for path in (ROOT / folder).rglob("*.py"):
            if path.parent.name == "tidegate_runtime" and path.stem in ("tasks", "signals"):  # signals: the main task
                continue
            nodes = list(ast.walk(ast.parse(path.read_text())))
            groups = [one for one in nodes if isinstance(one, ast.withitem) and "TaskGroup" in ast.unparse(one)]
            allowed = {f"{ast.unparse(one.optional_vars)}.create_task" for one in groups}
            for call in (ast.unparse(one.func) for one in nodes if isinstance(one, ast.Call)):
                starts = call.split(".")[-1] in ("create_task", "ensure_future", "Task", "run_coroutine_threadsafe")
                if starts and call not in allowed:
                    found.append(f"{path.relative_to(ROOT)}: {call}")
    assert found == []


# The mechanism


async def test_the_first_failure_is_raised_after_an_undisturbed_shutdown():
    steps = []

    @supervised()
    async def run():
        spawn(fail(), name="first")
        try:
            await forever()
        finally:
            await asyncio.wait([spawn(fail(), name="second")])
            steps.append("closed")

    with capture_logs() as logs, pytest.raises(PlantedError):
        await run()
    assert steps == ["closed"]
    assert [(line["event"], line["task"]) for line in logs] == [("task_failed", "first"), ("task_failed", "second")]
    assert asyncio.current_task().cancelling() == 0


async def test_a_shutdown_that_waits_for_the_failed_task_is_cancelled(monkeypatch):
    monkeypatch.setattr(tasks, "SHUTDOWN_STEP_S", 0.01)

    @supervised()
    async def run():
        spawn(fail())
        try:
            await forever()
        finally:
            await forever()

    with pytest.raises(PlantedError):
        await run()


async def test_a_task_that_awaits_a_cancelled_future_has_failed():
    async def wait():
        future = asyncio.get_running_loop().create_future()
        future.cancel()
        await future

    with pytest.raises(RuntimeError, match="awaited something that was cancelled"):  # noqa: PT012
        async with supervised():
            spawn(wait())
            await forever()


async def test_a_task_that_a_thread_asks_for_is_supervised():
    loop = asyncio.get_running_loop()
    with pytest.raises(PlantedError):  # noqa: PT012
        async with supervised():
            await loop.run_in_executor(None, loop.call_soon_threadsafe, spawn, fail())
            await forever()


async def test_finished_cancelled_awaited_and_client_tasks_end_nothing():
    dropped = []
    with capture_logs() as logs:
        async with supervised():
            started = [
                spawn(asyncio.sleep(0)),
                spawn_awaited(fail()),
                spawn_for_client(fail(), on_failure=lambda: dropped.append("client")),
                spawn(forever()),
            ]
            started[-1].cancel()
            await asyncio.wait(started)
    assert dropped == ["client"]
    assert [line["event"] for line in logs] == ["client_task_failed"]


async def test_a_failure_during_a_requested_stop_is_logged_and_does_not_interrupt_it():
    steps = []

    @supervised()
    async def run():
        try:
            await forever()
        finally:
            await asyncio.wait([spawn(fail())])
            steps.append("closed")

    with capture_logs() as logs:
        running = asyncio.create_task(run())
        await asyncio.sleep(0)
        running.cancel()
        await asyncio.wait([running])
    assert (running.cancelled(), steps, [line["event"] for line in logs]) == (True, ["closed"], ["task_failed"])


async def test_a_bug_in_a_login_closes_only_that_connection():
    class BrokenAccess:
        async def admit(self, login):
            raise PlantedError

    async with supervised():
        endpoint = MqttEndpoint(lambda messages: asyncio.sleep(0), access=BrokenAccess())
        address = await endpoint.start(Address("127.0.0.1", 0))
        reader, writer = await asyncio.open_connection(address.host, address.port)
        with capture_logs() as logs:
            writer.write(b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x00\x00\x01d")
            assert await reader.read() == b""
        writer.close()
        await endpoint.close()
    assert "client_task_failed" in [line["event"] for line in logs]


# An error in each task of each component

_is_component = ContextVar("is_component", default=False)


class Planter:
    """Finds a component's tasks through the event loop, however they were started, and makes one of them fail."""

    def __init__(self) -> None:
        self._names: dict[asyncio.Task[Any], str] = {}
        self._victim: asyncio.Task[Any] | None = None

    def make_task(self, loop, coroutine, **options):
        if not _is_component.get():
            return asyncio.Task(coroutine, loop=loop, **options)
        task = asyncio.Task(self._run(coroutine), loop=loop, **options)
        task.add_done_callback(lambda _: coroutine.close())  # it may be cancelled before it begins
        return task

    async def _run(self, coroutine):
        """A task is listed only once it has begun, because an earlier cancellation could not become an error."""
        self._names[asyncio.current_task()] = getattr(coroutine, "__qualname__", "")
        try:
            return await coroutine
        except asyncio.CancelledError:
            if asyncio.current_task() is self._victim:
                raise PlantedError from None
            raise

    @property
    def running(self) -> list[str]:
        return sorted(name for task, name in self._names.items() if not task.done())

    def plant(self, name: str, number: int) -> None:
        self._victim = [task for task, its in self._names.items() if its == name and not task.done()][number]
        self._victim.cancel()


@asynccontextmanager
async def started(run: Run, ready: Path) -> AsyncIterator[tuple[asyncio.Task[None], Planter]]:
    async def component():
        _is_component.set(True)
        await run()

    planter, loop = Planter(), asyncio.get_running_loop()
    await asyncio.to_thread(ready.unlink, missing_ok=True)
    loop.set_task_factory(planter.make_task)
    running = asyncio.create_task(component())
    try:
        await until(lambda: ready.exists() or running.done(), "the component is ready")
        assert not running.done(), running.exception()
        yield running, planter
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        loop.set_task_factory(None)


async def plant_in_each(run: Run, ready: Path, names: list[str]) -> None:
    for index, name in enumerate(names):
        number = names[:index].count(name)
        async with started(run, ready) as (running, planter):
            await until(lambda: planter.running.count(name) > number, f"{name} runs")  # noqa: B023
            planter.plant(name, number)
            await until(running.done, f"the failure of {name} ends the component")
            error = running.exception()
            assert isinstance(error, PlantedError) or error.subgroup(PlantedError), name


async def check_every_task(run: Run, ready: Path, *, at_least: int, brief: tuple[str, ...] = ()) -> None:
    """`brief` has the prefixes of tasks that an idle component runs only for a moment, or restarts itself."""
    async with started(run, ready) as (_, planter):

        def lasting() -> list[str]:
            return [name for name in planter.running if not name.startswith(brief)]

        await until(lambda: len(lasting()) >= at_least, "the component has started its tasks")
        names = lasting()
        await asyncio.sleep(0.3)  # long enough for the tasks of the start-up to end
        names = list((Counter(names) & Counter(lasting())).elements())
    await plant_in_each(run, ready, names)


@pytest.fixture
async def stage(tmp_path: Path) -> AsyncIterator[Stage]:
    stage = Stage(tmp_path)
    yield stage
    await stage.close()


@pytest.mark.slow
async def test_an_error_in_any_task_ends_the_bridge(tmp_path, stage):
    ready = tmp_path / "ready.json"
    settings = BridgeSettings(core=(str(await stage.core()),), listen="127.0.0.1:0", ready_file=ready)
    brief = ("Downlink._", "SharedRequest.", "ConnectionPool.", "UplinkService._read_producers")
    await check_every_task(lambda: bridge.run(settings), ready, at_least=12, brief=brief)


@pytest.mark.slow
async def test_an_error_in_any_task_ends_the_core(tmp_path):
    ready = tmp_path / "ready.json"
    settings = CoreSettings(listen="127.0.0.1:0", data_dir=tmp_path / "core", ready_file=ready)
    await check_every_task(lambda: core.run(settings), ready, at_least=10, brief=("Elections.", "VoteStore."))


@pytest.mark.slow
async def test_an_error_in_any_task_ends_the_edge(tmp_path):
    settings = edge_settings(tmp_path, free_port(), streams=[{"name": "fresh", "topics": ["a"], "age_s_max": 60}])
    brief = ("Uplink._", "Commits._", "EventLog.change")
    await check_every_task(lambda: edge.run(settings), settings.ready_file, at_least=9, brief=brief)


@pytest.mark.slow
async def test_an_error_in_any_task_ends_a_sink(tmp_path, stage):
    ready, address = tmp_path / "ready.json", await stage.core()
    await stage.bridge(address)
    settings = ParquetSettings(core=(str(address),), stream=("events",), to=str(tmp_path / "out"), ready_file=ready)
    await plant_in_each(lambda: parquet.run(settings), ready, ["Runner._copy"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "task",
    [
        "tidegate_bridge.status.report_pacing:ReportPacing.run",
        "tidegate_runtime.tls:identity.watch_certificates",
    ],
)
def test_the_process_logs_the_failed_task_and_exits_with_code_1(task):
    module, _, name = task.partition(":")
    program = f"""
import sys, tidegate_runtime.tls.identity, {module}
async def planted(*_): raise ValueError("planted error")
{module}.{name} = planted
import runpy; runpy.run_module("tidegate", run_name="__main__")
"""
    options = [f"--core=127.0.0.1:{free_port()}", "--listen=127.0.0.1:0"]
    done = subprocess.run(
        [sys.executable, "-c", program, "bridge", *options], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 1
    assert any("task_failed" in line and "planted error" in line for line in done.stderr.splitlines())
