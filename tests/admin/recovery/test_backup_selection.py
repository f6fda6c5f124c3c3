"""Which server backups a new one deletes, and which one a restore uses. Nothing here does I/O."""

from pathlib import Path
from random import Random

import pytest

from tidegate_admin.recovery.backup import selection
from tidegate_admin.recovery.backup.selection import Place, Summary


def backup(name, cluster_id="ours", trusted_cas=b"ca", revisions=()):
    """`A2` is the second backup of history A. `-2` has no history, as one of version 0.3.0."""
    place = Place() if name[0] == "-" else Place(name[0], int(name[1:]))
    return Summary(Path(name), place, cluster_id, trusted_cas, revisions)


def backups(names):
    return [backup(name) for name in names.split()]


def names(paths):
    return " ".join(map(str, paths))


def deleted(older, new, keep, needed="", lost_revision=None):
    needed = set(map(Path, needed.split()))
    return names(selection.surplus(older, backup(new), keep=keep, needed=needed, lost_revision=lost_revision))


@pytest.mark.parametrize(
    ("remembered", "in_folder", "following"),
    [
        (Place(), "", Place("new", 1)),
        (Place(), "A1 A2", Place("new", 1)),
        (Place("A", 2), "A1 A2", Place("A", 3)),
        (Place("A", 5), "A1 A2", Place("A", 6)),
        (Place("A", 2), "", Place("A", 3)),
        (Place("A", 2), "A2 A3", Place("new", 1)),
        (Place("B", 1), "A7 B1", Place("B", 2)),
    ],
)
def test_a_history_continues_unless_the_folder_is_ahead_of_the_server(remembered, in_folder, following):
    last = selection.place_to_continue(remembered, [older.place for older in backups(in_folder)])
    assert selection.place_after(last, "new") == following


@pytest.mark.parametrize(("last", "own"), [(Place("B", 2), "B1 B2"), (Place(), "")])
def test_only_the_continued_history_gives_up_dumps(last, own):
    assert names(selection.in_history(last, {older.path: older.place for older in backups("-1 A1 B1 B2")})) == own


SUCCESSIONS = {
    "the same history": (backup("A1"), backup("A2"), True),
    "the same history, after a CA rotation": (backup("A1", ""), backup("A2", "", b"next"), True),
    "the server has got a node": (backup("A1", ""), backup("A2"), True),
    "the server has lost its node": (backup("A1"), backup("A2", ""), False),
    "a rollback": (backup("A1"), backup("B1"), False),
    "the new one has no count": (backup("A1"), backup("-2"), False),
    "another cluster": (backup("A1", "theirs"), backup("A2"), False),
    "0.3.0, the same cluster": (backup("-1", trusted_cas=None), backup("A1"), True),
    "0.3.0, another cluster": (backup("-1", "theirs"), backup("A1"), False),
    "0.3.0 on Kafka, the same CA": (backup("-1", ""), backup("A1", ""), True),
    "0.3.0 on Kafka, another CA": (backup("-1", ""), backup("A1", "", b"other"), False),
    "0.3.0 on Kafka, damaged": (backup("-1", "", None), backup("A1", "", None), False),
}


@pytest.mark.parametrize(("old", "new", "is_replaced"), SUCCESSIONS.values(), ids=SUCCESSIONS)
def test_a_backup_replaces_only_one_that_it_continues(old, new, is_replaced):
    assert selection.surplus([old], new, keep=1, needed=(), lost_revision=None) == ([old.path] if is_replaced else [])


@pytest.mark.parametrize(("keep", "expected"), [(1, "A1 A2 A3"), (2, "A1 A2"), (3, "A1"), (4, ""), (5, ""), (9, "")])
def test_keep_counts_the_new_backup_and_no_other_history(keep, expected):
    assert deleted(backups("B1 A1 A2 B2 A3"), "A4", keep) == expected


def test_a_backup_with_a_needed_dump_stays_and_counts_towards_keep():
    assert deleted(backups("A1 A2 A3"), "A4", keep=3, needed="A1") == "A2"
    assert deleted(backups("A1 A2 A3"), "A4", keep=1, needed="A1 A3") == "A2"


def test_a_backup_with_changes_that_the_server_lacks_stays_in_addition_to_keep():
    older = [backup("A1", revisions=[70, 60]), backup("A2", revisions=[80]), backup("A3")]
    assert deleted(older, "A4", keep=2, lost_revision=60) == "A2"
    assert deleted(older, "A4", keep=2) == "A1 A2"


@pytest.mark.parametrize("seed", range(40))
def test_no_backup_is_deleted_whose_events_the_new_one_lacks(seed):
    """A server stores an event each day, and is sometimes rolled back to a snapshot or set up again."""
    chance, folder, events_in = Random(seed), [], {}
    remembered, cluster_id, events = Place(), "first", frozenset()
    snapshots = [(remembered, cluster_id, events)]
    for day in range(40):
        if (fate := chance.random()) < 0.15:
            remembered, cluster_id, events = chance.choice(snapshots)
        elif fate < 0.2:
            remembered, cluster_id, events = Place(), f"cluster {day}", frozenset()
        events |= {day}
        last = selection.place_to_continue(remembered, [older.place for older in folder])
        remembered, keep = selection.place_after(last, f"history {day}"), chance.randint(1, 4)
        new = Summary(Path(str(day)), remembered, cluster_id, b"ca", ())
        events_in[new.path] = events
        surplus = selection.surplus(folder, new, keep=keep, needed=(), lost_revision=None)
        assert all(events_in[path] < events for path in surplus)
        folder = [*(older for older in folder if older.path not in surplus), new]
        numbers = [kept.place.number for kept in folder if kept.place.history == remembered.history]
        assert len(numbers) == keep if surplus else len(numbers) <= keep
        assert numbers == list(range(numbers[0], remembered.number + 1)), "the newest ones stay"
        snapshots.append((remembered, cluster_id, events))


@pytest.mark.parametrize(
    ("older", "has_events", "expected"),
    [
        ([], False, False),
        ([backup("A1"), backup("-1", "")], False, False),
        ([backup("A1", "theirs")], True, True),
        ([backup("A1", "theirs"), backup("B1")], False, True),
        ([backup("A1", "theirs"), backup("B1")], True, False),
    ],
)
def test_a_backup_after_another_clusters_is_doubtful_while_it_is_the_first_or_empty(older, has_events, expected):
    assert selection.is_doubtful(older, backup("B2"), has_events=has_events) is expected


def test_servers_are_told_apart_by_all_of_their_name():
    folders = [Path(name) for name in ("gw-a-20260101T000000Z", "gw-a-20260102T000000Z", "gw-b-20260101T000000Z")]
    assert selection.newest_of_each_server(folders) == folders[1:]


@pytest.mark.parametrize(
    ("clusters", "own", "expected"),
    [
        (["", "", ""], "", "2"),
        (["a", "a", "a"], "b", "2"),
        (["a", "a", ""], "a", "2"),
        (["a", "a", "b"], "a", "1"),
        (["a", "b", "b"], "b", "2"),
        (["a", "a", "b", ""], "", "1 2"),
        (["a", "b", "c"], "d", "0 1 2"),
    ],
)
def test_a_restore_takes_the_newest_backup_and_never_guesses_among_clusters(clusters, own, expected):
    cluster_ids = {Path(str(number)): cluster_id for number, cluster_id in enumerate(clusters)}
    assert names(selection.restore_candidates(cluster_ids, own)) == expected


def test_a_restore_points_to_the_newest_backup_of_each_other_history_and_cluster():
    folder = [*backups("-1 A1 A2 B1 B2 B3"), backup("A3", "theirs")]
    assert names(other.path for other in selection.alternatives(folder, backup("B2"))) == "A2 A3"
    assert names(other.path for other in selection.alternatives(folder, backup("-1"))) == "A3"
    damaged = backup("-1", "", None)
    assert selection.alternatives([damaged], damaged) == []


def test_a_backup_that_is_alone_and_not_the_first_leaves_the_others_unknown():
    assert selection.all_other_backups(Place("A", 1), []) == []
    assert selection.all_other_backups(Place("A", 2), []) is None
    assert selection.all_other_backups(Place(), []) is None
    assert names(selection.all_other_backups(Place("A", 2), [Path("A3"), Path("A1")])) == "A1 A3"
