"""An edge notices what the core has lost, resends exactly that, and reports the rest."""

import asyncio
import json
import random
from collections import defaultdict
from dataclasses import replace
from unittest.mock import Mock, patch

import pytest

from tests.edge import courier
from tests.edge.running_uplink import drained, options, running, sequences
from tests.edge.scripted_bridge import ScriptedBridge
from tests.edge.support import event, open_log
from tests.support.waiting import until
from tidegate_edge.event_log import LogLimits
from tidegate_edge.event_log.resend.repair import SkipHeld
from tidegate_edge.stream_policy import StreamPolicy
from tidegate_edge.uplink.checks import Checks
from tidegate_edge.uplink.repairs import Repairs, release_resends
from tidegate_wire.uplink.commands import Command
from tidegate_wire.uplink.event import LOSS_STREAM
from tidegate_wire.uplink.messages import AckError, StreamInfo, Welcome
from tidegate_wire.uplink.receipts import RESEND_HANDLER, UNKNOWN, ReceiptAnswer, Shortfall

pytestmark = pytest.mark.peer("mosquitto")

KEEPS_NOTHING = LogLimits(policies={"events": StreamPolicy(keep_delivered_ms=0)})
BOTH_KINDS = pytest.mark.parametrize("by_device", [(), ("events",)], ids=["by edge", "by device"])


async def deliver(log, count, groups=1):
    for _ in range(groups):
        first = log.stats.streams["events"].next_sequence
        await log.append([event(n, device=f"d{n * n % 11}") for n in range(first, first + count)])
        await drained(log)


async def repaired(log, bridge, **counts):
    def has_ended():
        report = bridge.status_reports[-1]
        resends = [one for one in report.resends if one.stream == "events"]
        is_as_expected = resends and all(getattr(resends[0], name) == count for name, count in counts.items())
        return is_as_expected and not (report.checks or resends[0].waiting or log.stats.events)

    await until(has_ended, f"the edge reports the end of its repair, with {counts}")


def losses(bridge):
    return [json.loads(record.value) for record in bridge.records(LOSS_STREAM)]


def assert_once_and_in_order(bridge, count):
    assert sorted(sequences(bridge)) == list(range(1, count + 1))
    by_device = defaultdict(list)
    for record, sequence in zip(bridge.records(), sequences(bridge), strict=True):
        by_device[record.key].append(sequence)
    assert all(own == sorted(own) for own in by_device.values())


@BOTH_KINDS
async def test_exactly_the_missing_events_return_before_new_ones(tmp_path, broker, by_device):
    async with open_log(tmp_path) as log, ScriptedBridge(broker, partitions=3) as bridge:
        settings = options(broker, by_device=by_device)
        for _ in range(2):  # two producer ids
            async with running(log, settings):
                await deliver(log, 10, groups=6)
        before = bridge.records()
        bridge.roll_back(4)
        missing = 120 - len(bridge.records())
        await log.append([event(n) for n in range(121, 131)])
        async with running(log, settings):
            await repaired(log, bridge, returned=missing, lost=0)
        assert_once_and_in_order(bridge, 130)
        (resend,) = bridge.status_reports[-1].resends
        assert 0 < resend.held_ms <= resend.lost_ms <= resend.noticed_ms
        assert {record[2:] for record in before} <= {record[2:] for record in bridge.records()}
        assert not losses(bridge)


@BOTH_KINDS
async def test_random_rollbacks_and_restarts_leave_each_event_once(tmp_path, broker, by_device):
    chance, count = random.Random(42), 0
    async with ScriptedBridge(broker, partitions=3, batch_bytes_max=1_500) as bridge:
        for _ in range(4):
            async with open_log(tmp_path) as log, running(log, options(broker, by_device=by_device)):
                for _ in range(2):
                    await log.append([event(n, device=f"d{n * n % 11}") for n in range(count + 1, count + 61)])
                    count += 60
                    await bridge.until_stored(chance.randrange(len(bridge.records()), count + 1))
                    bridge.roll_back(chance.randrange(len(bridge.batches) + 1))
        async with open_log(tmp_path) as log, running(log, options(broker, by_device=by_device)):
            await bridge.until_stored(count)
            await drained(log)
        assert_once_and_in_order(bridge, count)
        assert not losses(bridge)


@BOTH_KINDS
async def test_a_newer_backup_after_an_older_one_brings_no_event_twice(tmp_path, broker, by_device):
    async with (
        open_log(tmp_path) as log,
        ScriptedBridge(broker, partitions=3) as bridge,
        running(log, options(broker, by_device=by_device)),
    ):
        backups = []
        for _ in range(4):
            backups.append(bridge.back_up())
            await deliver(log, 10, groups=3)
        for count, restore in zip((130, 140, 150, 160), (backups[at] for at in (1, 0, 2, 3)), strict=True):
            restore()
            await deliver(log, 10)
            await bridge.until_stored(count)
            await repaired(log, bridge, lost=0)
            assert_once_and_in_order(bridge, count)
        assert not losses(bridge)


async def test_events_that_are_not_kept_become_a_loss_record(tmp_path, broker):
    async with (
        open_log(tmp_path, limits=KEEPS_NOTHING) as log,
        ScriptedBridge(broker) as bridge,
        running(log, options(broker)),
    ):
        await deliver(log, 10, groups=5)
        bridge.roll_back(2)
        await repaired(log, bridge, returned=0, lost=30)
        assert bridge.status_reports[-1].lost_events == 30
        (loss,) = losses(bridge)
        assert (loss["first_sequence"], loss["last_sequence"], loss["count"]) == (21, 50, 30)
        assert loss["from_ms"] <= event(21).receive_time_ms
        assert loss["to_ms"] >= event(50).receive_time_ms

        bridge.roll_back(2)  # now the loss record is lost, and returns
        await until(lambda: losses(bridge), "the loss record is back")
        assert losses(bridge) == [loss]


async def test_a_refused_batch_does_not_return(tmp_path, broker):
    async with open_log(tmp_path) as log, ScriptedBridge(broker) as bridge:
        async with running(log, options(broker)):
            await deliver(log, 10)
            refusal = AckError(code="corrupt_message", reason="no", retriable=False)
            bridge.rule = lambda batch, _: refusal if batch.stream == "events" else None
            await deliver(log, 10)
            bridge.rule = None
            await deliver(log, 10)
            bridge.roll_back(0)
            await repaired(log, bridge, returned=20, lost=0)
        assert sequences(bridge) == [*range(1, 11), *range(21, 31)]
        assert [loss["reason"][:8] for loss in losses(bridge)] == ["refused:"]


@BOTH_KINDS
@pytest.mark.parametrize("cause", [Shortfall.DELETED, Shortfall.ROLLED_BACK])
async def test_a_withheld_resend_waits_for_the_command(tmp_path, broker, by_device, cause):
    settings = replace(options(broker, by_device=by_device), resend_bytes_max=None if cause == "deleted" else 1_000)
    async with (
        open_log(tmp_path) as log,
        ScriptedBridge(broker, partitions=3, cause=cause) as bridge,
        running(log, settings),
    ):
        await deliver(log, 10, groups=5)
        bridge.roll_back(1)
        missing = 50 - len(bridge.records())
        await repaired(log, bridge, returned=0, withheld=missing)
        await deliver(log, 10, groups=2)
        assert len(bridge.records()) == 70 - missing
        (loss,), before_resend = losses(bridge), len(bridge.batches)
        assert (loss["count"], loss["kept"], loss["cause"]) == (missing, missing, cause)

        command = Command(id="c1", edge="edge-1", device="", topic=RESEND_HANDLER, payload=b'{"streams": []}')
        answer = await release_resends(log, replace(command, payload=b'{"except": ["events"]}'))
        assert json.loads(answer) == {"events": {}, "withheld": {"events": missing}}
        assert json.loads(await release_resends(log, command)) == {"events": {"events": missing}, "withheld": {}}
        await repaired(log, bridge, returned=missing, withheld=0, lost=0)
        await deliver(log, 10, groups=2)
        assert sorted(sequences(bridge)) == list(range(1, 91))
        assert bridge.status_reports[-1].lost_events == 0
        recovery = losses(bridge)[1]
        assert (recovery["first_sequence"], recovery["recovered"]) == (loss["first_sequence"], missing)

        if cause == "deleted":  # the last producer id has a range that includes events of another one
            bridge.cause = Shortfall.ROLLED_BACK
            bridge.roll_back(before_resend)
            await repaired(log, bridge, returned=missing + 20, lost=0)
            assert sorted(sequences(bridge)) == list(range(1, 91))


async def test_the_resends_of_one_day_share_a_budget(tmp_path, broker):
    async with (
        open_log(tmp_path) as log,
        ScriptedBridge(broker) as bridge,
        running(log, replace(options(broker), resend_bytes_max=15_000)),
    ):
        await log.append([event(number, payload=bytes(1_000)) for number in range(10)])
        await drained(log)
        bridge.roll_back(0)
        await repaired(log, bridge, returned=10, withheld=0)
        bridge.roll_back(0)
        await until(lambda: losses(bridge) or len(bridge.records()) == 10, "the edge has decided")
        assert (len(bridge.records()), sum(loss["kept"] for loss in losses(bridge))) == (0, 10)


@BOTH_KINDS
async def test_a_second_loss_during_a_released_resend_leaves_nothing_out(tmp_path, broker, by_device):
    release = Command(id="c1", edge="edge-1", device="", topic=RESEND_HANDLER, payload=b"")
    busy = AckError(code="not_leader_or_follower", reason="later", retriable=True)
    async with (
        open_log(tmp_path) as log,
        ScriptedBridge(broker, partitions=3) as bridge,
        running(log, replace(options(broker, by_device=by_device), resend_bytes_max=100)),
    ):
        await deliver(log, 10)
        restore = bridge.back_up()
        await deliver(log, 10, groups=2)
        restore()
        await repaired(log, bridge, withheld=20)
        await deliver(log, 10, groups=2)  # the second loss takes these, which lie in the middle of the backlog by then
        bridge.rule = lambda batch, _: busy if batch.stream == "events" else None
        await release_resends(log, release)
        await until(lambda: log.stats.streams["events"].repair.waiting, "the resend has begun")
        bridge.roll_back(0)
        bridge.rule = None
        await deliver(log, 10)
        await release_resends(log, release)
        await repaired(log, bridge, withheld=0)
        assert sorted(sequences(bridge)) == list(range(1, 61))
        assert sum(loss["count"] - loss.get("recovered", 0) for loss in losses(bridge)) == 0


@pytest.mark.parametrize("later", [0, 10])
async def test_a_restore_after_a_deleted_stream_leaves_only_the_rest_to_the_command(tmp_path, broker, later):
    async with (
        open_log(tmp_path) as log,
        ScriptedBridge(broker, cause=Shortfall.DELETED) as bridge,
        running(log, options(broker)),
    ):
        await deliver(log, 10, groups=3)
        restore = bridge.back_up()
        await deliver(log, 10, groups=2)
        bridge.roll_back(0)
        await repaired(log, bridge, withheld=50)
        await deliver(log, 10, groups=later // 10)
        bridge.cause = Shortfall.ROLLED_BACK
        restore()
        await repaired(log, bridge, returned=30 + later, withheld=20)
        await release_resends(log, Command(id="c1", edge="edge-1", device="", topic=RESEND_HANDLER, payload=b""))
        await repaired(log, bridge, returned=50 + later, withheld=0, lost=0)
        assert sorted(sequences(bridge)) == list(range(1, 51 + later))
        assert sum(loss["count"] - loss.get("recovered", 0) for loss in losses(bridge)) == 0


@pytest.mark.parametrize(("cause", "duplicates"), [(Shortfall.DELETED, 0), (Shortfall.ROLLED_BACK, 5)])
async def test_a_deleted_stream_explains_a_forgotten_producer_id(tmp_path, broker, cause, duplicates):
    errors = [
        AckError(code="not_leader_or_follower", reason="later", retriable=True),
        AckError(code="unknown_producer_id", reason="gone", retriable=False),
    ]

    def rule(*_):
        if len(errors) == 1:
            bridge.roll_back(0, is_noticed=False)
        return errors.pop(0) if errors else None

    async with (
        open_log(tmp_path) as log,
        ScriptedBridge(broker, cause=cause) as bridge,
        running(log, options(broker)),
    ):
        await deliver(log, 10)
        bridge.rule = rule
        await deliver(log, 5)
        await repaired(log, bridge, missing=10)
        assert bridge.status_reports[-1].possible_duplicates == duplicates


async def test_a_rewind_that_a_crash_interrupts_sends_nothing_twice(tmp_path, broker, monkeypatch):
    settings = options(broker, by_device=("events",))
    async with ScriptedBridge(broker, partitions=3) as bridge:
        monkeypatch.setattr(SkipHeld, "apply", lambda *_: None)
        async with open_log(tmp_path) as log, running(log, settings):
            await deliver(log, 30, groups=3)
            bridge.roll_back(3)
            await until(lambda: log.stats.streams["events"].repair.rewinding, "the stream is rewound")
            assert log.stats.events > 90 - len(bridge.records())
        monkeypatch.undo()
        async with open_log(tmp_path) as log, running(log, settings):
            await repaired(log, bridge, lost=0)
        assert_once_and_in_order(bridge, 90)


@pytest.mark.parametrize("when_full", ["refuse", "drop_oldest"])
async def test_a_resend_beyond_the_backlog_limits_neither_blocks_devices_nor_is_dropped(tmp_path, broker, when_full):
    policies = {"events": StreamPolicy(backlog_bytes_max=20_000)}
    limits = LogLimits(backlog_events_max=100, when_full=when_full, policies=policies)
    async with (
        open_log(tmp_path, limits=limits) as log,
        ScriptedBridge(broker) as bridge,
        running(log, options(broker)),
    ):
        await deliver(log, 50, groups=10)
        bridge.rule = lambda *_: AckError(code="not_leader_or_follower", reason="later", retriable=True)
        bridge.roll_back(0)
        await until(lambda: log.stats.streams["events"].repair.waiting, "the resend has begun")
        for number in range(501, 511):
            await asyncio.wait_for(log.append([event(number)]), 10)
        assert not log.refusing
        bridge.rule = None
        await repaired(log, bridge, returned=500, lost=0)
        assert sequences(bridge) == list(range(1, 511))


async def test_a_planned_move_resends_nothing(tmp_path, broker):
    async with (
        open_log(tmp_path) as log,
        ScriptedBridge(broker, cause=Shortfall.MOVED) as bridge,
        running(log, options(broker)),
    ):
        await deliver(log, 10)
        bridge.roll_back(0)
        await deliver(log, 10)
        assert sequences(bridge) == list(range(11, 21))
        assert not losses(bridge)


async def test_no_time_is_complete_until_the_check_has_passed(tmp_path, broker):
    async with open_log(tmp_path) as log, ScriptedBridge(broker) as bridge:
        async with running(log, options(broker)):
            await deliver(log, 10)
            bridge.is_answering = False
            bridge.roll_back(0)
            await until(lambda: bridge.status_reports[-1].checks, "the edge reports the pending check")
            assert {one.name: one.complete_ms for one in bridge.status_reports[-1].streams}["events"] == 0
        await until(lambda: not bridge.status_reports[-1].online, "the last report is there")
        assert bridge.status_reports[-1].complete_ms == 0


async def test_a_stream_is_unproven_while_a_later_handshake_is_unanswered(tmp_path, broker):
    """The bridge may have found a loss, and its answer may be late or lost."""
    async with open_log(tmp_path) as log, ScriptedBridge(broker):
        async with running(log, options(broker)):
            await deliver(log, 10)
        window = Mock(priority=lambda _: 5, flights=lambda _: ())
        checks = Checks(window, ["events"], Repairs(log, None).receipts, lambda _: False)
        streams = (StreamInfo(name="events", partitions=1),)
        limits = {"batch_bytes_max": 10_000, "window_batches_max": 5, "producer_id": None, "producer_epoch": 0}
        for _ in range(2):
            checks.ask()
            assert checks.unproven == {"events": "pending"}
            checks.welcomed(Welcome(session="s", streams=streams, **limits))
            assert checks.unproven == {}


async def test_lost_events_that_have_no_receipts_get_a_loss_record_although_all_others_return(tmp_path, broker):
    async with open_log(tmp_path, limits=KEEPS_NOTHING) as log:
        await log.append([event(n) for n in range(1, 11)])
        with patch("tidegate_edge.event_log.changes.note_stored"):  # like a version without receipts
            await courier.drained(log)
    async with (
        open_log(tmp_path) as log,
        ScriptedBridge(broker) as bridge,
        running(log, options(broker)),
    ):
        await deliver(log, 10)
        bridge.roll_back(0)
        await repaired(log, bridge, returned=10)
        assert sequences(bridge) == list(range(11, 21))
        assert [(loss["first_sequence"], loss["last_sequence"]) for loss in losses(bridge)] == [(1, 10)]


async def test_an_idle_stream_asks_for_checks_so_that_its_kept_events_expire(tmp_path, broker):
    async with (
        open_log(tmp_path, limits=LogLimits(policies={"events": StreamPolicy(keep_delivered_ms=500)})) as log,
        ScriptedBridge(broker) as bridge,
        running(log, options(broker)),
    ):
        await deliver(log, 10)
        assert log.stats.kept_events == len(bridge.records()) == 10
        await until(lambda: not log.stats.kept_events)


async def test_only_a_passed_check_with_nothing_to_resend_confirms_the_kept_events(tmp_path, broker):
    async with open_log(tmp_path) as log, ScriptedBridge(broker), running(log, options(broker)):
        await deliver(log, 10)
        receipts = log.stats.streams["events"].receipts

    def confirmations(held=10, *, owes=False):
        """Count them after a new connection, after its handshake, and after an acknowledgement."""
        confirm = Mock()
        checks = Checks(Mock(flights=lambda _: []), ["events"], lambda _: receipts, lambda _: owes, confirm)
        checks.ask()
        checks.stored("events")
        before = confirm.call_count
        streams, verdicts = (StreamInfo(name="events", partitions=1),), {"events": ReceiptAnswer((held,))}
        checks.welcomed(Mock(streams=streams, refused_streams={}, verdicts=verdicts))
        welcomed = confirm.call_count
        checks.stored("events")
        return before, welcomed, confirm.call_count

    assert confirmations() == (0, 1, 2)
    assert confirmations(4) == confirmations(UNKNOWN) == confirmations(owes=True) == (0, 0, 0)
