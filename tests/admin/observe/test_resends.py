"""Tests what `status`, the monitor and `server restore` report about a loss in the core and its repair."""

import json

import pytest

from tests.admin.observe.states import NOW_MS, NOW_S, STREAM, cluster, last_will, report, status_report, topic
from tidegate import StreamPartition
from tidegate_admin.observe.state.ca_folder import CaFolderReader
from tidegate_admin.observe.state.integrity import GAP_SETTLES_S, REPEAT_SETTLES_S, Integrity
from tidegate_admin.observe.state.model import CaFolderView
from tidegate_admin.observe.state.resend_wait import has_ended
from tidegate_admin.observe.state.tracker import FeedState
from tidegate_admin.trust.ca.authority import CLOCK_SLACK, make_authority, read_authority
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.revocations import Membership
from tidegate_cli.status_report import to_fields, to_text
from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.enrolment.site_list import SiteRecord, StoredSiteList
from tidegate_wire.kafka.offset_jumps import OffsetJump
from tidegate_wire.uplink.event import EDGES_STREAM, LOSS_STREAM
from tidegate_wire.uplink.receipts import Resend

HOUR_MS = 3_600_000
RESTORE = OffsetJump(NOW_MS - 5 * HOUR_MS, NOW_MS - 60_000, NOW_MS - 60_000, NOW_MS - 5 * HOUR_MS)
BEFORE_MS = NOW_MS - 6 * HOUR_MS


@pytest.fixture
def world() -> FeedState:
    world = FeedState("core:9092", NOW_MS)
    world.connected("c", (), NOW_MS)
    return world


@pytest.fixture(params=[0, 72, -2, -72], ids="clock {:+} h".format)
def restore(request) -> OffsetJump:
    """A restore under a clock that is set right afterwards."""
    return RESTORE._replace(time_ms=RESTORE.time_ms + request.param * HOUR_MS)


def says(world, name="mill", time_ms=NOW_MS, counts=None, **fields):
    resends = [{"stream": STREAM, "cause": "rolled_back", "noticed_ms": NOW_MS, **counts}] if counts else []
    fields = {"has_receipts": True, "stored": 200, "freed": 200, "interval_ms": 99 * HOUR_MS} | fields
    report(world, status_report(name, time_ms=time_ms, resends=resends, **fields), time_ms)


def loses(world, **fields):
    loss = {"edge": "mill", "stream": STREAM, "first_sequence": 101, "last_sequence": 200, "cause": "deleted"}
    loss |= {"from_ms": NOW_MS - 2 * HOUR_MS, "to_ms": NOW_MS - HOUR_MS}
    world.take_report(LOSS_STREAM, "", json.dumps(loss | fields).encode(), NOW_MS)


def look(world, later_ms=0):
    snapshot = world.snapshot(NOW_MS + later_ms, NOW_S)
    return snapshot, {alert.kind: alert.line for alert in snapshot.alerts}


def test_a_restore_needs_attention_until_every_site_has_resent_and_is_then_a_note(world, restore) -> None:
    says(world, time_ms=BEFORE_MS)
    world.edges.restored([restore])
    snapshot, alerts = look(world)
    assert "have not reconnected since: mill" in alerts["not checked"]
    assert not has_ended(snapshot)
    assert (snapshot.complete_up_to_ms["mill"] or 0) <= BEFORE_MS
    says(world, checks={STREAM: "pending"})
    assert not has_ended(look(world)[0])
    says(world, counts={"returned": 30, "waiting": 70})
    snapshot, alerts = look(world)
    assert (list(alerts), snapshot.edges[0].status_word, has_ended(snapshot)) == (["resending"], "resending", False)
    says(world, counts={"returned": 100})
    snapshot, alerts = look(world)
    assert (alerts, has_ended(snapshot)) == ({}, True)
    assert "100 events came back, none is missing" in to_text(snapshot, "", everything=False)
    assert look(world, 25 * HOUR_MS + max(0, restore.time_ms - NOW_MS))[0].repair is None


def test_a_site_that_joined_after_the_backup_counts_before_the_cluster_knows_it(world, restore) -> None:
    world.ca_folder = CaFolderView(joins_in_doubt=frozenset({"late"}), memberships={"mill": Membership(1, (), 0)})
    world.edges.restored([restore])
    says(world, counts={"returned": 100})
    snapshot, _ = look(world)
    assert (snapshot.repair.unheard, snapshot.repair.is_whole, has_ended(snapshot)) == (("late",), False, False)
    says(world, "late", counts={"returned": 1})
    assert look(world)[0].repair.is_whole


DURING_MS, AFTER_MS = NOW_MS - HOUR_MS, NOW_MS - 10_000


@pytest.mark.parametrize(
    ("changes", "reported_ms", "is_unknown"),
    [
        ({"join": DURING_MS - 5000, "revoke": DURING_MS}, None, True),
        ({"join": BEFORE_MS, "revoke": DURING_MS}, BEFORE_MS, True),
        ({"join": BEFORE_MS, "remove": AFTER_MS}, BEFORE_MS, True),
        ({"remove": AFTER_MS}, None, True),  # the restore has lost its join
        ({"join": BEFORE_MS, "remove": AFTER_MS}, AFTER_MS - 5000, False),  # it had checked its receipts
        ({"join": BEFORE_MS, "revoke": BEFORE_MS + 5000}, BEFORE_MS, False),
        ({"join": BEFORE_MS, "revoke": BEFORE_MS + 5000, "remove": AFTER_MS}, BEFORE_MS, False),
    ],
)
def test_a_site_revoked_after_the_backup_is_unknown_for_a_day(world, tmp_path, changes, reported_ms, is_unknown):
    make_authority(tmp_path)
    signer, listed = read_authority(tmp_path), StoredSiteList(CaFolder(tmp_path).site_list)
    for kind, time_ms in changes.items():
        starts_s = time_ms // 1000 - round(CLOCK_SLACK.total_seconds())
        statement = Statement(kind=kind, name="pump", starts_s=starts_s, expires_s=1)
        listed.add(SiteRecord(statement, signer.state(statement)))
    listed.save()
    world.ca_folder = CaFolderReader(tmp_path).read()
    if reported_ms:
        says(world, "pump", reported_ms)
    if "remove" in changes:
        world.take_report(EDGES_STREAM, "pump", b"", changes["remove"], offset=changes["remove"])
    says(world, counts={"returned": 100})
    world.edges.restored([RESTORE])
    snapshot, _ = look(world)
    text = to_text(snapshot, "", everything=True)
    assert ("none is missing" in text, "unknown for pump" in text) == (not is_unknown, is_unknown)
    assert any("not known which events of pump" in alert.line for alert in snapshot.alerts) == is_unknown
    assert (snapshot.repair.unheard, has_ended(snapshot)) == ((), True)
    assert look(world, 25 * HOUR_MS)[0].repair is None


def test_withheld_events_name_the_command_and_only_what_no_site_has_stays_a_loss(world) -> None:
    says(world, counts={"withheld": 60, "lost": 40, "withheld_reason": "the stream was deleted"})
    assert not has_ended(look(world)[0]), "the loss record has not arrived"
    loses(world, kept=60)
    assert "`tidegate site resend mill`" in look(world)[1]["withheld"]
    loses(world, count=0, recovered=60, cause="")
    says(world, counts={"returned": 60, "lost": 40})
    snapshot, alerts = look(world)
    assert list(alerts) == ["lost in the core"]
    assert (
        "40 events of site mill in stream events, among sequences 101 to 200, received between 2026-05-04 07:18"
        in (alerts["lost in the core"])
    )
    fields = json.loads(json.dumps(to_fields(snapshot)))["resend"]
    assert (fields["returned"], fields["lost"], fields["missing"][0]["count"]) == (60, 40, 40)
    assert look(world, 2 * HOUR_MS)[1] == {}


def test_a_loss_that_was_resent_whole_leaves_no_loss_record(world) -> None:
    loses(world, kept=100)
    loses(world, count=0, recovered=100)
    snapshot, alerts = look(world)
    assert (snapshot.losses, alerts) == ((), {})


def test_what_an_older_edge_has_lost_is_unknown(world, restore) -> None:
    says(world, has_receipts=False)
    world.edges.restored([restore])
    snapshot, alerts = look(world)
    assert ["It is not known which events of mill" in line for line in alerts.values()] == [True]
    assert (snapshot.complete_up_to_ms, snapshot.repair.is_whole, has_ended(snapshot)) == ({"mill": None}, False, True)


def test_after_a_rollback_nothing_is_known_of_a_site_that_is_offline_or_too_old(world) -> None:
    def text():
        return to_text(look(world)[0], "", everything=False)

    says(world, "pump", BEFORE_MS)
    report(world, last_will("pump"), NOW_MS + 1)  # the bridge notices that only after the rollback
    says(world, counts={"returned": 100})
    assert "100 events came back, unknown for pump" in text()
    says(world, "pump", NOW_MS + 2)
    assert "100 events came back, none is missing" in text()
    says(world, "old", has_receipts=False)
    assert "100 events came back, unknown for old" in text()


def resend_line(world):
    return next(line for line in to_text(look(world)[0], "", everything=False).splitlines() if "came back" in line)


def test_a_site_that_was_upgraded_only_after_a_rollback_stays_unknown(world) -> None:
    says(world, "old", BEFORE_MS, has_receipts=False)
    says(world, "earlier", BEFORE_MS - 2000, has_receipts=False)
    says(world, "earlier", BEFORE_MS - 1000)
    says(world, "old", NOW_MS - 1000)
    says(world, counts={"returned": 100, "held_ms": BEFORE_MS})
    assert resend_line(world).endswith("100 events came back, unknown for old")


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_a_site_that_has_checked_a_restore_has_not_checked_a_later_rollback(world, restore, is_rolled_back) -> None:
    world.edges.restored([restore])
    rollback = OffsetJump(NOW_MS, 1000 * NOW_MS, NOW_MS)
    world.streams.describe(cluster(topic(STREAM, 1)), NOW_MS)
    world.streams.jumped({StreamPartition(STREAM, 0): (restore, rollback) if is_rolled_back else (restore,)})
    of_restore = {"returned": 7, "noticed_ms": AFTER_MS}
    says(world, "pump", AFTER_MS, of_restore)
    report(world, last_will("pump"), AFTER_MS + 1000)
    says(world, counts={"returned": 100, "lost_ms": AFTER_MS + 2000 if is_rolled_back else DURING_MS})
    assert resend_line(world).endswith("unknown for pump" if is_rolled_back else "none is missing")


def test_a_later_restore_does_not_hide_what_is_still_missing(world) -> None:
    loses(world, cause="rolled_back")
    world.edges.restored([OffsetJump(NOW_MS + 1000, NOW_MS + 2000, NOW_MS + 2000, NOW_MS + 1000)])
    says(world, time_ms=NOW_MS + 3000)
    assert "0 events came back, 100 lost" in to_text(look(world, 4000)[0], "", everything=False)


def test_a_backup_after_a_rollback_does_not_vouch_for_a_site_revoked_since_the_snapshot(world) -> None:
    revoked_ms = BEFORE_MS + 60_000
    world.ca_folder = CaFolderView(memberships={"pump": Membership(1, (revoked_ms,), revoked_ms)})
    says(world, "pump", BEFORE_MS)
    world.edges.restored([RESTORE])
    says(world, counts={"returned": 100, "held_ms": BEFORE_MS})
    assert resend_line(world).endswith("100 events came back, unknown for pump")


def test_a_site_that_the_backup_knows_as_online_is_still_called_revoked(world) -> None:
    world.ca_folder = CaFolderView(revoked_ms={"mill": DURING_MS})
    says(world, time_ms=BEFORE_MS)
    report(world, last_will("mill"), NOW_MS)
    assert "mill is revoked" in look(world)[1]["offline"]


def test_an_unknown_check_gives_its_reason_and_a_pending_one_only_counts_if_it_lasts(world) -> None:
    says(world, "mill", checks={STREAM: "unknown"}, check_trouble="the bridge may not read; run `grant`")
    says(world, "pump", checks={STREAM: "pending"})
    assert [line.endswith("run `grant`.") for line in look(world)[1].values()] == [True]
    assert "pump" in look(world, 61_000)[1]["check pending"]


def test_a_large_fleet_gets_a_summary(world) -> None:
    world.edges.restored([RESTORE])
    for index in range(1000):
        says(world, f"site-{index}", NOW_MS if index % 2 else BEFORE_MS, {"waiting": 5000}, stored=5000, freed=0)
    lines = [alert.line for alert in look(world)[0].alerts]
    assert (len(lines), all("and 497 more" in line for line in lines)) == (2, True)


@pytest.mark.parametrize(
    ("sequences", "counts", "wrong"),
    [
        ([1, 2, 3, 4, 3, 4, 5], {"returned": 2}, (0, 0, 0)),
        ([1, 2, 3, 4, 3, 4, 4], {"returned": 2}, (0, 1, 0)),
        ([1, 2, 5, 3, 4], {"returned": 2}, (0, 0, 0)),
        ([1, 2, 6, 3], {"returned": 1, "waiting": 2}, (0, 0, 0)),
        ([1, 2, 6, 3], {"returned": 1, "waiting": 1}, (1, 0, 0)),
    ],
)
def test_the_audit_excuses_only_what_a_resend_explains(sequences, counts, wrong) -> None:
    integrity = Integrity()
    for sequence in sequences:
        integrity.read(STREAM, 0, "mill", sequence)
    integrity.resends("mill", STREAM, Resend(stream=STREAM, cause="rolled_back", noticed_ms=1, **counts))
    if "waiting" not in counts:
        integrity.resends("mill", STREAM, None)  # a day later
    for step in range(1, 5):
        integrity.settle(step * 2 * GAP_SETTLES_S)
    assert [(one.gaps, one.doubles, one.out_of_order) for one in integrity.findings()] == [wrong]


@pytest.mark.parametrize(("sequences", "repeats"), [([1, 2, 3, 4, 3, 4, 5], (2, 0)), ([1, 2, 5, 3, 4], (0, 2))])
@pytest.mark.parametrize("is_reported", [True, False])
def test_the_audit_waits_for_a_report_that_arrives_after_the_resent_events(sequences, repeats, is_reported) -> None:
    integrity = Integrity()
    integrity.live(STREAM)
    integrity.reported("mill", STREAM, 5, 0)
    for sequence in sequences:
        integrity.read(STREAM, 0, "mill", sequence)

    def found_after(seconds):
        integrity.settle(1_000 + seconds)
        (one,) = integrity.findings()
        return (one.doubles, one.out_of_order), one.compared

    assert found_after(0) == found_after(REPEAT_SETTLES_S - 1) == ((0, 0), False)
    if is_reported:
        integrity.resends("mill", STREAM, Resend(stream=STREAM, cause="rolled_back", noticed_ms=1, returned=2))
    assert found_after(REPEAT_SETTLES_S) == ((0, 0) if is_reported else repeats, True)


def test_duplicates_that_keep_arriving_do_not_delay_the_alert() -> None:
    integrity = Integrity()
    integrity.read(STREAM, 0, "mill", 1)
    for second in range(int(REPEAT_SETTLES_S) + 1):
        integrity.read(STREAM, 0, "mill", 1)
        integrity.settle(1_000 + second)
    assert integrity.findings()[0].doubles == 1
