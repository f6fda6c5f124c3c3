"""What counts as a rollback, and where a consumer continues. No cluster is needed."""

import random
from unittest.mock import Mock

import pytest

from tidegate import StreamPartition
from tidegate.checkpoint import FINGERPRINTS_MAX, Checkpoint, Fingerprint
from tidegate.errors import ConfigError
from tidegate.latest import Arrival
from tidegate.reading.group_offsets import GroupOffsets
from tidegate.rollback.commit_record import CommitRecord
from tidegate.rollback.jump_lookup import used_ranges
from tidegate.rollback.rollback_rule import Claim, find_divergence
from tidegate.sink_report import METADATA_LENGTH_MAX, SinkReport
from tidegate_wire.kafka.offset_jumps import OffsetJump

PARTITION = StreamPartition("events", 0)
OLD = [f"old-{offset}" for offset in range(300)]


def read_one_by_one(ids):
    checkpoint = Checkpoint(0, "topic")
    for offset, event_id in enumerate(ids):
        checkpoint = checkpoint.at(offset + 1, [Fingerprint.of(offset, event_id, 1)])
    return checkpoint


READ = read_one_by_one(OLD)


def evidence_at(*offsets):
    return tuple(Fingerprint.of(offset, OLD[offset], 1) for offset in offsets)


def changed_from(offset):
    return [*OLD[:offset], *["new"] * (350 - offset)]


def bare(position, *, is_plain=False):
    return Claim(Checkpoint(position), "start", is_plain=is_plain)


def divergence_in(log, claim=Claim(READ, "on_assign"), *, epoch=1, **known):  # noqa: B008
    """`log` has the ids that the core has now, and None for a record that compaction has removed."""
    found = dict.fromkeys(range(400), "lost")
    found |= {offset: Fingerprint.of(offset, one, epoch) if one else "passed" for offset, one in enumerate(log)}
    return find_divergence(claim, found, **known)


def agreed(*arguments, **known):
    divergence = divergence_in(*arguments, **known)
    return divergence and divergence.agreed


def test_growth_compaction_and_an_older_commit_are_no_rollback():
    assert agreed([*OLD, "new"], stream_id="topic") is None
    assert agreed([one if random.Random(one).random() < 0.3 else None for one in OLD]) is None
    assert agreed(OLD, record=CommitRecord(100)) is None
    assert agreed(OLD, record=CommitRecord(100, delivered=300)) is None


@pytest.mark.parametrize("kept", range(0, 300, 7))
def test_no_new_event_is_skipped_even_if_a_resend_fills_the_last_offsets_again(kept):
    resent_from = (kept + 300 + 1) // 2 + 1
    log = [*OLD[:kept], *["new"] * (resent_from - kept), *OLD[resent_from:]]
    assert agreed(log) <= kept
    assert agreed(OLD[:kept]) <= kept


def test_another_leader_epoch_or_topic_id_reveals_the_same_events_in_another_history():
    assert agreed(OLD, epoch=2) == agreed(OLD, stream_id="other") == 0


def test_the_group_shows_exactly_where_the_histories_agree():
    log = [*OLD[:100], "new", *OLD[101:]]
    assert agreed(log, record=CommitRecord(90, delivered=100)) == 100
    assert agreed(log, Claim(READ, "reading", CommitRecord(300)), record=CommitRecord(90)) == 90


@pytest.mark.parametrize("is_commit", [False, True])
@pytest.mark.parametrize("claim", [Claim(Checkpoint(300), "on_assign", is_plain=True), Claim(READ, "on_assign")])
def test_a_position_beyond_the_group_is_a_skip_unless_there_is_a_sign_of_a_rollback(claim, is_commit):
    record = CommitRecord(100, is_commit=is_commit)
    assert agreed(OLD, claim, record=record) is None
    assert agreed(OLD, claim, record=record, jumps=[OffsetJump(300, 10**15, 2, backup_ms=1)]) is None
    assert agreed(OLD, claim, record=record, jumps=[OffsetJump(300, 10**15, 2)]) == 100
    assert agreed(OLD[:150], claim, record=record) == 100
    assert agreed(OLD, claim, record=record._replace(delivered=100)) == 100


def test_a_commit_that_arrived_after_the_rollback_is_not_trusted():
    stale = CommitRecord.decode(300, CommitRecord(300, READ.fingerprints, 300).encode(None))
    log = [*OLD[:100], *["new"] * 250]
    assert agreed(log, record=stale) <= 100
    assert agreed(log, Claim(Checkpoint(300), "on_assign", is_plain=True), record=stale) <= 100


@pytest.mark.parametrize("claim", [Claim(READ, "start"), Claim(Checkpoint(300), "on_assign", is_plain=True)])
def test_only_the_jump_of_a_restore_proves_that_all_before_it_is_intact(claim):
    assert agreed(OLD[:120], claim, jumps=[OffsetJump(120, 10**15, 2, backup_ms=1)]) == 120
    assert agreed([*OLD[:100], *["new"] * 20], claim, jumps=[OffsetJump(120, 10**15, 2)]) <= 100


@pytest.mark.parametrize("base", [0, 1_790_000_000_000_000], ids=["first restore", "restored before"])
def test_a_backup_proves_nothing_to_a_reader_that_has_passed_another_restore(base):
    backup_ms = 1_800_000_000_000
    jumps = [OffsetJump(base + 180, 1000 * (backup_ms + 9_000), backup_ms + 9_000, backup_ms)]
    shared = Fingerprint.of(base + 119, "shared")

    def goes_back_to(position, *evidence):
        claim = Claim(Checkpoint(position, "", evidence), "on_assign")
        return find_divergence(claim, {shared.offset: shared, position - 1: "passed"}, jumps=jumps).agreed

    assert goes_back_to(base + 50_000_000, shared) == base + 180
    assert goes_back_to(1000 * (backup_ms + 5_000), shared) == base + 120
    assert goes_back_to(1000 * (backup_ms + 5_000)) == 0
    if not base:
        assert goes_back_to(180 + 10**9 + 1, shared) == 120, "the other restore has made a small jump"


def test_a_commit_shows_that_the_reader_has_run_on_into_a_recreated_stream():
    for end in range(11, 300, 7):
        log = [f"new-{offset}" for offset in range(end)]
        read = read_one_by_one([*OLD[:10], *log[10:]])
        record = CommitRecord.decode(end, CommitRecord(end, read.fingerprints).encode(None))
        assert agreed(log, Claim(Checkpoint(end, "", record.fingerprints), "start"), record=record) == 0


def test_the_last_matching_record_is_read_again_unless_a_restore_has_kept_it():
    claim = Claim(Checkpoint(300, "", evidence_at(10, 20, 30, 40, 50)), "start")
    assert agreed(changed_from(45), claim) == 31
    assert agreed(OLD[:45], claim) == 31
    assert agreed([*OLD[:40], None, *["new"] * 300], claim) == 21, "a compacted record proves nothing"
    assert agreed(changed_from(15), claim) == 0


def test_a_missing_record_reveals_a_rollback_even_if_the_position_is_a_bare_number():
    assert agreed(OLD[:45], Claim(Checkpoint(300, "", evidence_at(10, 20, 50)), "start", is_plain=True)) == 11


def test_a_position_beyond_the_end_is_a_rollback_unless_the_program_may_have_mistyped_it():
    assert agreed(OLD, bare(300)) is None
    assert agreed(OLD, bare(301)) == 0
    assert agreed(OLD, bare(301, is_plain=True)) is None


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize(("position", "expected"), [(120, None), (121, 120), (199, 120), (200, None), (201, None)])
def test_only_a_position_inside_a_jump_is_invalid(position, expected, is_plain):
    log, jumps = [*OLD[:120], *[None] * 80, *OLD[200:]], [OffsetJump(120, 200, 2, backup_ms=1)]
    assert agreed(log, bare(position, is_plain=is_plain), jumps=jumps) == expected
    assert agreed(log, Claim(Checkpoint(201, "", evidence_at(119, 200)), "start"), jumps=jumps) is None


def test_a_position_without_evidence_uses_that_of_the_group():
    record = CommitRecord(300, evidence_at(10, 20, 30, 200))
    assert agreed(OLD[:120], bare(300), record=record) == 21
    assert agreed(OLD[:120], Claim(Checkpoint(300, "", evidence_at(50, 60, 200)), "start"), record=record) == 51


def test_the_earliest_difference_counts_whether_the_reader_or_the_group_reveals_it():
    log = [*OLD[:25], "new", *OLD[26:50], *["new"] * 250]
    claim = Claim(Checkpoint(300, "", evidence_at(10, 20, 30, 40, 50)), "start")
    assert agreed(log, claim, record=CommitRecord(26, evidence_at(25))) == 11
    assert agreed(log, claim, record=CommitRecord(61, evidence_at(60))) == 31


def test_the_group_vouches_for_no_record_that_differs_and_a_restore_vouches_for_more():
    claim = Claim(Checkpoint(300, "", evidence_at(10, 20, 150)), "start")
    assert agreed(changed_from(150), claim, record=CommitRecord(150)) == 150
    assert agreed(changed_from(150), claim, record=CommitRecord(151)) == 11
    assert agreed(OLD[:120], claim, record=CommitRecord(100), jumps=[OffsetJump(120, 10**15, 2, backup_ms=1)]) == 120


@pytest.mark.parametrize(("position", "expected"), [(20, None), (21, None), (22, 21)])
def test_a_commit_from_a_lost_history_never_moves_a_reader_forward(position, expected):
    assert agreed(changed_from(100), bare(position), record=CommitRecord(300, evidence_at(10, 20, 30, 200))) == expected


def test_a_running_reader_goes_back_if_the_offset_of_its_group_does():
    claim = Claim(READ, "reading", CommitRecord(200))
    assert [agreed(OLD, claim, record=CommitRecord(offset)) for offset in (199, 200, 201)] == [199, None, None]
    assert agreed(OLD, claim) == 0
    assert agreed(OLD, claim._replace(checkpoint=Checkpoint(150)), record=CommitRecord(150)) is None


def test_a_program_may_skip_to_the_end_of_the_partition_or_of_a_jump_and_no_further():
    def skip_to(position, *jumps):
        claim = Claim(Checkpoint(position), "on_assign", is_plain=True)
        return agreed(OLD[:150], claim, record=CommitRecord(100), jumps=jumps)

    assert (skip_to(150), skip_to(151)) == (None, 100)
    restore = OffsetJump(150, 200, 2, backup_ms=1)
    assert (skip_to(200, restore), skip_to(201, restore)) == (None, 100)


@pytest.mark.parametrize(
    ("log", "claim", "known", "reason"),
    [
        (OLD, Claim(READ, "start"), {"stream_id": "other"}, "the stream was created again, or is on another cluster"),
        (OLD[:299], Claim(READ, "start"), {}, "the core no longer has the event at offset 299"),
        (changed_from(299), Claim(READ, "start"), {}, "the core has another event at offset 299"),
        (
            changed_from(7),
            bare(300),
            {"record": CommitRecord(8, evidence_at(7))},
            "the core has another event at offset 7",
        ),
        (
            OLD,
            Claim(READ, "on_assign"),
            {"record": CommitRecord(5, delivered=9)},
            "the core has a record of deliveries to this group only up to offset 9",
        ),
        (OLD, Claim(READ, "reading", CommitRecord(9)), {}, "the group's offset has gone back from 9 to 0"),
    ],
)
def test_the_reason_tells_the_operator_what_has_revealed_the_rollback(log, claim, known, reason):
    assert divergence_in(log, claim, **known).reason == reason


def test_skipped_offsets_are_no_gap():
    assert list(used_ranges([OffsetJump(10, 50, 1), OffsetJump(60, 90, 2)], 5, 90)) == [range(5, 10), range(50, 60)]


def test_a_checkpoint_is_a_short_text():
    checkpoint = read_one_by_one(map(str, range(5000)))
    assert Checkpoint.decode(checkpoint.encode()) == checkpoint
    assert len(checkpoint.fingerprints) <= FINGERPRINTS_MAX


@pytest.mark.parametrize("text", ["", "soon", "-1;;", "5;;1:x:", "5;;1", f"{2**63};;"])
def test_a_damaged_checkpoint_is_refused(text):
    with pytest.raises(ConfigError, match="is not a position"):
        Checkpoint.decode(text)


def test_the_evidence_leaves_annotations_readable_and_is_ignored_after_a_reset():
    record, report = CommitRecord(300, READ.fingerprints, 300), SinkReport(sink="mqtt", time_ms=5)
    metadata = record.encode(report.encode())
    assert SinkReport.decode(metadata) == report
    assert CommitRecord.decode(300, metadata + "\0").delivered == 300
    assert CommitRecord.decode(7, metadata) == CommitRecord(7)
    assert record.encode("mine") == "mine"
    assert len(record.encode(SinkReport(sink="s", time_ms=5, problem="x" * 4040).encode())) < METADATA_LENGTH_MAX


def test_a_resent_event_does_not_replace_a_newer_one_but_that_of_a_new_disk_does():
    known = Arrival("north", 500, 90_000, is_copy=False)
    assert not Arrival("north", 100, 40_000, is_copy=False).replaces(known)
    assert Arrival("north", 1, 95_000, is_copy=False).replaces(known)


def test_a_program_that_crashes_after_a_rewind_and_keeps_its_old_offset_is_rewound_again():
    client, watch = Mock(**{"commit.return_value": []}), Mock(call=lambda commit: commit())
    group = GroupOffsets(client, options=Mock(), offsets=Mock(), watch=watch)
    group.stored[PARTITION] = CommitRecord(300, READ.fingerprints, delivered=300)
    group.rewind(PARTITION, 100)
    group.note_delivered({PARTITION: Checkpoint(100)}, are_kept=True)
    (committed,) = client.commit.call_args.kwargs["offsets"]
    record = CommitRecord.decode(committed.offset, committed.metadata)
    kept = Claim(Checkpoint(300), "on_assign", is_plain=True)
    assert agreed([*OLD[:100], *["new"] * 250], kept, record=record) == 100


def test_stray_bytes_after_a_commits_metadata_do_not_stop_a_consumer():
    record = CommitRecord(7, delivered=9)

    class Answer:
        topic, partition, offset, error = *PARTITION, 7, None
        metadata = property(lambda _: (record.encode(None).encode() + b"\xdf\x7f").decode())

    offsets = GroupOffsets(Mock(committed=Mock(return_value=[Answer()])), Mock(), Mock(), Mock())
    assert offsets.records([PARTITION]) == {PARTITION: record}
