"""A sink that waits for a dead core."""

import asyncio

from structlog.testing import capture_logs

from tests.support.ports import free_port
from tests.support.waiting import until
from tidegate_runtime.tasks import cancel_and_wait
from tidegate_sinks.parquet.settings import ParquetSettings
from tidegate_sinks.parquet.target import ParquetTarget
from tidegate_sinks.runner import Runner


async def test_the_reason_is_logged_once(tmp_path, monkeypatch):
    settings = ParquetSettings(core=[f"127.0.0.1:{free_port()}"], to=str(tmp_path), stream=["*"])
    runner, attempts = Runner("parquet", settings, ParquetTarget(settings)), []
    update = runner.selection.update
    monkeypatch.setattr(runner.selection, "update", lambda: attempts.append(None) or update())
    with capture_logs() as logs:
        running = asyncio.create_task(runner.run())
        await until(lambda: len(attempts) >= 3, "the sink has tried three times")
        await cancel_and_wait([running])
    assert [line["event"] for line in logs].count("sink_waits_for_core") == 1
