"""What `tidegate stream` and `tidegate group` must do on any cluster: the built-in core, or Apache Kafka."""

import json
import time
from contextlib import closing
from datetime import UTC, datetime

from confluent_kafka import Consumer, TopicPartition

from tests.cli.commands.tidegate import in_process
from tests.sdk.streams import Core
from tests.support.waiting import wait_until
from tidegate.sink_report import SinkReport

DAY_MS = 86_400_000


class Operator:
    def __init__(self, core):
        self.core = core

    def run(self, line, code=0):
        result = in_process(*line.split(" "), "--core", self.core)
        assert result.exit_code == code, f"{line}\n{result.output}"
        return result

    def json(self, line):
        return json.loads(self.run(f"{line} --json").stdout)

    def offsets(self, group):
        return [one["committed_offset"] for one in self.json(f"group describe {group}")["partitions"]]


def check_streams(core: str):
    operator = Operator(core)
    run = operator.run
    created = operator.json("stream create kilns --partitions 2 --retention 30d --set segment.ms=1h")
    assert (created["partition_count"], created["retention_ms"], created["events"]) == (2, 30 * DAY_MS, 0)
    assert "already exists" in run("stream create kilns", 4).stderr
    assert operator.json("stream create kilns --if-not-exists --retention 1h") == created
    assert "no.such" in run("stream create other --set no.such=1", 4).stderr
    run("stream create other --replicas 9", 4)
    assert created["settings"]["compression.type"] == "gzip"
    run("stream alter kilns --set compression.type=uncompressed")
    Core(core).produce("kilns", 10, partitions=2, time_ms=int(time.time() * 1000) + DAY_MS)

    (listed,) = [one for one in operator.json("stream list")["streams"] if one["name"] in {"kilns", "other"}]
    assert (listed["events"], listed["size_bytes"] > 500) == (10, True)
    assert run("stream describe kilns").stdout.split()[6:10] == ["kilns", "2", "1", "10"]
    assert "kilns" in run("stream describe kiln", 4).stderr

    assert operator.json("stream alter kilns --retention 90d")["retention_ms"] == 90 * DAY_MS
    before = operator.json("stream describe kilns")
    for unconfirmed in ("alter kilns --retention 1d", "alter kilns --partitions 3", "delete kilns"):
        assert "--yes" in run(f"stream {unconfirmed}", 2).stderr
    run("stream alter kilns --partitions 1 --yes", 4)
    run("stream alter kilns --partitions 3 --set cleanup.policy=shred --yes", 4)
    run("stream move kilns 0=7", 4)
    run("stream delete kilns kiln --yes", 4)
    assert operator.json("stream describe kilns") == before

    after = operator.json("stream alter kilns --partitions 3 --retention-size 1GiB --unset segment.ms --yes")
    assert (after["partition_count"], after["retention_ms"], after["retention_bytes"]) == (3, 90 * DAY_MS, 2**30)
    assert after["settings"]["segment.ms"] == str(7 * DAY_MS)
    assert "90d or 1GiB a partition" in run("stream list").stdout
    assert operator.json("stream move kilns 0=1")["partitions"][0]["replicas"] == [1]
    assert "0 moves cancelled" in run("stream move kilns --cancel").stderr

    run("stream create tidegate.latest.kilns")
    assert "tidegate.latest.kilns" not in run("stream list").stdout
    assert "--force" in run("stream delete tidegate.latest.kilns --yes", 2).stderr
    assert operator.json("stream delete kilns --yes") == {"deleted": ["kilns", "tidegate.latest.kilns"]}
    assert "kilns" not in run("stream list --all").stdout


def check_groups(core: str):
    operator, now_ms = Operator(core), int(time.time() * 1000)
    run, offsets = operator.run, operator.offsets
    run("stream create pumps --partitions 2")
    # Each partition gets 1 event from a clock that is years ahead, 3 from three hours ago, and 2 from an hour ago.
    for count, time_ms in ((2, now_ms + 9_000 * DAY_MS), (6, now_ms - 3 * 3_600_000), (4, now_ms - 3_600_000)):
        Core(core).produce("pumps", count, partitions=2, time_ms=time_ms)

    wait_until(lambda: in_process("group", "describe", "boards", "--core", core).exit_code == 4, 60, "a coordinator")
    assert "does not exist yet" in run("group reset boards --stream pumps --to start --yes").stderr
    assert offsets("boards") == [0, 0]
    assert "did you mean 'boards'?" in run("group reset board --to end --yes", 4).stderr
    assert "skip 12" in run("group reset boards --to end", 2).stderr
    assert [one["new_offset"] for one in operator.json("group reset boards --to end --plan")["partitions"]] == [6, 6]
    assert "has the offsets 0 to 6" in run("group reset boards --to 7 --yes", 2).stderr
    run("group reset boards --to 1 --partition 2 --yes", 2)
    assert offsets("boards") == [0, 0]

    far_ahead = datetime.fromtimestamp(now_ms / 1000 + 20_000 * 86_400, UTC).isoformat()
    for to, wanted in {"2h": [4, 4], "5 --partition 1": [4, 5], far_ahead: [6, 6], "1970-01-01": [0, 0]}.items():
        run(f"group reset boards --yes --to {to}")
        assert offsets("boards") == wanted, to
    run("group reset boards --yes --to 4")
    summary = {"name": "boards", "state": "Empty", "member_count": 0, "lag": 4, "streams": ["pumps"]}
    assert summary in operator.json("group list")["groups"]
    assert operator.json("stream describe pumps")["groups"] == [{"name": "boards", "lag": 4}]

    settings = {"bootstrap.servers": core, "group.id": "boards", "enable.auto.commit": False, "client.id": "a\x1b[2J"}
    for protocol in ("classic", "consumer"):
        with closing(Consumer(settings | {"group.protocol": protocol})) as consumer:
            consumer.subscribe(["pumps"])
            assert consumer.poll(60).offset() == 4
            described = operator.json("group describe boards")
            assert (described["state"], described["protocol"]) == ("Stable", protocol)
            assert all(one["member"] for one in described["partitions"])
            assert r"a\x1b[2J" in run("group describe boards").stdout
            for refused in ("reset boards --to start --yes", "delete boards --yes"):
                assert "has 1 member" in run(f"group {refused}", 4).stderr
        run("group reset boards --yes --to 4")

    Core(core).delete_before("pumps", 0, 5)
    assert "expired before the group read" in run("group describe boards").stderr
    assert operator.json("group describe boards")["lag"] == 3
    run("group delete boards", 2)
    assert operator.json("group delete boards --yes") == {"deleted": ["boards"]}
    assert "boards" not in run("group list").stdout
    run("stream delete pumps --yes")


def check_unread_events(core: str):
    run, now_ms = Operator(core).run, int(time.time() * 1000)
    run("stream create dryers --partitions 2 --retention 90d")
    # Each partition gets 1 event from a clock that is years ahead, 10 that are 10 days old, and 5 from an hour ago.
    for count, time_ms in ((2, now_ms + 9_000 * DAY_MS), (20, now_ms - 10 * DAY_MS), (10, now_ms - 3_600_000)):
        Core(core).produce("dryers", count, partitions=2, time_ms=time_ms)
    wait_until(lambda: in_process("group", "describe", "done", "--core", core).exit_code == 4, 60, "a coordinator")
    run("group reset done --stream dryers --to end --yes")
    assert "No sink or group has unread events" in run("stream alter dryers --retention 1d", 2).stderr

    run("group reset nearly --stream dryers --to 13 --yes")
    with closing(Consumer({"bootstrap.servers": core, "group.id": "archive"})) as sink:
        report = SinkReport(sink="parquet", time_ms=now_ms).encode()
        sink.commit(offsets=[TopicPartition("dryers", 0, 4, report)], asynchronous=False)  # and none in partition 1
    for change, outcome in {
        "--unset retention.ms": "deletes 18",
        "--set retention.ms=1s": "deletes 28",
        "--retention-size 1B": "deletes 28",
        "--set cleanup.policy=compact": "may delete up to 28",
    }.items():
        assert f"This {outcome} unread events of the parquet sink" in run(f"stream alter dryers {change}", 2).stderr
    assert "unread" not in run("stream alter dryers --retention 100d").stderr

    done = run("stream alter dryers --retention 1d --yes --json")
    first = done.stderr.partition("is changed")[0]
    assert "This deletes 18 unread events of the parquet sink (group archive), which lags by 28." in first
    assert "This deletes no unread event of group nearly now, but it lags by 6 events." in first
    assert "group done" not in first
    assert json.loads(done.stdout)["retention_ms"] == DAY_MS
    run("group delete done nearly archive --yes")
    run("stream delete dryers --yes")
