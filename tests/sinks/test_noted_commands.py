"""On a server with a backup, the commands that rewrite a sink's tables are noted, so that a restore can print them."""

import asyncio
import re

import pytest

from tests.cli.commands.tidegate import tidegate
from tests.support.postgres import query
from tidegate_admin.recovery.backup import not_repeated
from tidegate_sinks.postgres import service
from tidegate_sinks.postgres.settings import PostgresSettings

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]


def test_a_repair_is_noted_without_the_databases_password_and_a_dry_run_is_not(core, dsn, tmp_path):
    (etc := tmp_path / "etc/tidegate").mkdir(parents=True)
    (etc / "last-backup.json").write_text("{}")
    stream = core.new_stream(1)
    core.produce(stream, 3, partitions=1)
    settings = PostgresSettings(dsn=dsn, core=[core.address], stream=[stream], group=stream, until_end=True)
    asyncio.run(service.run(settings))

    shared = f"--core {core.address} --stream {stream}"
    ((site,),) = query(dsn, "SELECT DISTINCT edge FROM readings")
    erase = f"erase --site {site} --all-time"
    repairs = "remap --dry-run", "remap --site plant-7", "retry", "reload --accept-loss"
    for command in (*repairs, f"{erase} --dry-run", f"{erase} --yes"):
        source = f"--core {core.address}" if command.startswith("erase") else shared  # it can't select a stream
        words = f"sink postgres {command} {source} --group {stream} --dsn {dsn}".split()
        done = tidegate(*words, env={"TIDEGATE_ROOT": str(tmp_path)})
        assert done.returncode == 0, done.stderr
    assert re.findall("`sudo tidegate sink postgres (.*)`", (etc / not_repeated.NAME).read_text()) == [
        f"remap {shared} --site plant-7",
        f"retry {shared}",
        f"reload {shared} --accept-loss",
    ], "the record of an erase returns by itself"
