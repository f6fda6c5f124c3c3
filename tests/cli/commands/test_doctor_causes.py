"""Tests that `tidegate doctor` reports each cause in one line, with the matching remedy."""

import asyncio
import errno
import json

import pytest

from tests.cli.commands.tidegate import tidegate
from tests.faults.cluster_commands import produce
from tests.support.cluster import Cluster
from tidegate import Consumer
from tidegate_admin.observe.doctor.core import judge_core, measure_core
from tidegate_admin.observe.doctor.findings import CheckResult
from tidegate_admin.observe.doctor.ports import PortState, judge_port
from tidegate_runtime.address import Address
from tidegate_wire.uplink.event import LOSS_STREAM


@pytest.mark.slow
def test_loss_records_that_no_group_has_read_are_named(tmp_path):
    def losses():
        (finding,) = (one for one in judge_core(asyncio.run(measure_core(core.bootstrap))) if one.check == "losses")
        return finding.verdict, finding.found

    async def read_one():
        async with Consumer(LOSS_STREAM, core=core.bootstrap, group="pager", start="earliest") as consumer:
            async for event in consumer:
                assert event.payload == b"1"
                break
            await consumer.commit()

    with Cluster(tmp_path, 1, options=["--group-initial-delay-ms", "0"]) as core:
        core.start()
        core.create_topic(LOSS_STREAM, 1)
        assert losses()[1].startswith(f"no consumer group reads {LOSS_STREAM}")
        produce(core, LOSS_STREAM, [1])
        asyncio.run(read_one())
        assert losses() == (CheckResult.OK, f"{LOSS_STREAM} is read by pager")
        produce(core, LOSS_STREAM, [2, 3])
        assert losses() == (CheckResult.WARNING, f"{LOSS_STREAM} is read by pager, but 2 loss records are unread")


def test_a_misspelt_setting_is_not_also_missing(tmp_path):
    (tmp_path / "edge.toml").write_text('uplnk = "mqtt://127.0.0.1:1"\ndata_dir = "d"\nlisten = "127.0.0.1:0"\n')
    result = tidegate("doctor", "edge", "--id", "a", "--config", "edge.toml", "--json", cwd=tmp_path, timeout_s=60)
    (finding,) = (one for one in json.loads(result.stdout)["findings"] if one["check"] == "settings")
    assert "did you mean uplink?" in finding["found"]


def test_a_port_that_another_part_has_is_a_failure():
    state = PortState(
        setting="listen",
        address=Address("127.0.0.1", 1),
        error=errno.EADDRINUSE,
        reason="",
        holders=("7 tidegate bridge",),
    )
    assert [judge_port(state, component=component).verdict for component in ("core", "bridge")] == [
        CheckResult.FAILED,
        CheckResult.WARNING,
    ]
