"""Which database dumps are deleted for room, and which are protected. Nothing here does I/O."""

from pathlib import Path
from random import Random

import pytest

from tests.admin.recovery.dumps import dump
from tidegate_admin.recovery.backup.database import room


@pytest.mark.parametrize(
    ("room_bytes", "copies_bytes", "keep", "expected"),
    [
        (50, [10, 10, 10], 3, 36),
        (51, [10], 1, 36),
        (50, [99, 2, 4, 10], 2, 34),
        (50, [30, 10], 1, 41),
        (-20, [10, 10], 1, 6),
        (50, [10], 20, 0),
    ],
)
def test_the_dumps_get_half_of_what_the_present_and_future_copies_leave(room_bytes, copies_bytes, keep, expected):
    dumps = [dump("mon", 16), dump("tue", 16)]
    budget_bytes = room.budget_bytes(room_bytes=room_bytes, dumps=dumps, copies_bytes=copies_bytes, keep=keep)
    assert (budget_bytes, type(budget_bytes)) == (expected, int)


def test_a_disk_without_room_has_no_budget():
    assert room.budget_bytes(room_bytes=-5, dumps=[], copies_bytes=[1, 1], keep=1) == 0


@pytest.mark.parametrize(("limit_bytes", "count"), [(31, 0), (30, 0), (29, 1), (20, 1), (19, 2), (0, 2), (-5, 2)])
def test_the_oldest_dumps_go_until_the_rest_fits_and_the_newest_always_stays(limit_bytes, count):
    dumps = [dump("mon"), dump("tue"), dump("wed")]
    assert room.surplus(dumps, limit_bytes, []) == dumps[:count]


def test_lack_of_room_never_deletes_the_dump_from_before_a_loss():
    protected, ordinary, _ = dumps = [dump("mon"), dump("tue"), dump("wed")]
    assert room.surplus(dumps, 20, [protected]) == room.surplus(dumps, 0, [protected]) == [ordinary]


@pytest.mark.parametrize("seed", range(30))
def test_any_limit_leaves_each_database_its_newest_and_its_protected_dumps(seed):
    chance = Random(seed)
    dumps = [dump(str(day), chance.randint(1, 9), database=chance.choice("abc")) for day in range(8)]
    protected = chance.sample(dumps, chance.randint(0, 2))
    needed = [*protected, *({kept.record.name: kept for kept in dumps}.values())]
    for limit_bytes in range(-1, 75, 4):
        surplus = room.surplus(dumps, limit_bytes, protected)
        left = [kept for kept in dumps if kept not in surplus]
        left_bytes = sum(kept.record.size_bytes for kept in left)
        assert all(kept in left for kept in needed)
        assert left_bytes <= limit_bytes or all(kept in needed for kept in left)
        assert not surplus or left_bytes + surplus[-1].record.size_bytes > limit_bytes, "no more go than necessary"


def protected_after(*nights):
    """Dump a table with these rows each night. Return the numbers of the nights whose dump is protected."""
    dumps, protection = [], {}
    for night, rows in enumerate(nights):
        for new in (dump(str(night), rows=rows), dump(str(night), database="other", rows={0: 1000})):
            protection |= room.protection_after(new, dumps, [old for old in dumps if protection.get(old.path)])
            dumps.append(new)
    return [int(path.parent.name) for path, is_protected in protection.items() if is_protected]


PROTECTIONS = {
    "the table grows": ([{0: 100}, {0: 100, 1: 100}, {0: 100, 1: 150}], []),
    "it is emptied": ([{0: 100}, {0: 100, 1: 100}, {}], [1]),
    "it stays without those rows": ([{0: 100}, {}, {2: 500}, {2: 500, 3: 500}], [0]),
    "the rows return": ([{0: 100}, {}, {}, {0: 100}], []),
    "it is emptied twice": ([{0: 100}, {1: 10}, {}], [0, 1]),
    "it is emptied every day": ([{0: 10}, {1: 500}, {2: 30}, {3: 20}, {}], [1, 3]),
    "the largest loss is the first": ([{0: 500}, {1: 10}, {2: 30}, {3: 20}, {}], [0, 3]),
    "equal losses": ([{0: 50}, {1: 50}, {2: 50}, {}], [0, 2]),
    "the rows of one loss return": ([{0: 100}, {1: 10}, {}, {0: 100}], [1]),
    "a few rows are deleted every day": ([{0: 100}, {0: 92}, {0: 85}, {0: 78}], []),
}


@pytest.mark.parametrize(("nights", "expected"), PROTECTIONS.values(), ids=PROTECTIONS)
def test_the_dumps_from_before_the_largest_and_the_latest_loss_are_protected(nights, expected):
    assert protected_after(*nights) == expected


def test_keep_leaves_the_backups_with_a_protected_dump_or_with_the_last_one_before_a_failure():
    dumps = [dump("mon"), dump("tue", database="broken"), dump("wed", database="broken"), dump("thu")]
    assert room.needed_backups(dumps, [], []) == set()
    assert room.needed_backups(dumps, dumps[:1], ["sink-postgres_broken"]) == {Path("mon"), Path("wed")}
