"""Which database dumps a restore uses. Nothing here does I/O."""

from pathlib import Path

import pytest

from tidegate_admin.recovery.backup.database.selection import (
    Contents,
    Sibling,
    search_order,
    sinks_to_load,
    substitutes,
)


def test_the_next_newer_backups_of_the_same_cluster_are_searched_before_the_next_older_ones():
    siblings = [Sibling(Path(str(order)), order, "theirs" if order in (2, 6) else "ours") for order in range(1, 8)]
    assert search_order(siblings[3], siblings) == [Path(name) for name in "5731"]


def test_no_database_and_no_sink_gets_two_dumps():
    others = {
        Path("the same database"): Contents("sensors", ["renamed"]),
        Path("a sink's former database"): Contents("former", ["gone", "main"]),
        Path("the first archive"): Contents("archive", ["archive"]),
        Path("the second archive"): Contents("archive", ["archive"]),
        Path("alarms"): Contents("alarms", ["alarms"]),
    }
    assert substitutes([Contents("sensors", ["main"])], others) == [Path("the first archive"), Path("alarms")]


@pytest.mark.parametrize(("is_older", "expected"), [(False, ["main", "elsewhere"]), (True, ["main"])])
def test_an_older_dump_is_not_loaded_for_a_sink_that_is_backed_up_elsewhere(is_older, expected):
    dumped, waiting = ["main", "elsewhere", "removed"], ["main", "elsewhere", "new"]
    assert sinks_to_load(dumped, is_older=is_older, waiting=waiting, covered=["main", "new"]) == expected
