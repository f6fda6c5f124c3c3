"""A restore chooses the next offset from real backups, prints it, and the node continues there."""

import re
import shutil

import pytest

from tests.faults.cluster_commands import produce, typed
from tests.support.cluster import Cluster
from tidegate_admin.recovery.next_offset import FOLDER_NAME, describe, remember
from tidegate_admin.recovery.node_backup import Backup
from tidegate_admin.recovery.offset_evidence import NextOffset
from tidegate_core.cluster.offset_marks import read_mark
from tidegate_core.log.leaps import CLOCK_OFFSET_MIN, Mark


def offset_in(text):
    return int(re.search(r"continue at offset (\d+) in every partition", text)[1])


@pytest.mark.slow
def test_the_node_continues_where_the_restore_says_and_missing_evidence_makes_the_jump_large(tmp_path):
    old, new, config = tmp_path / "old", tmp_path / "new", tmp_path / "core.toml"
    with Cluster(tmp_path, 1) as cluster:
        cluster.start()
        data = ("--data-dir", cluster.plans[1].data_dir)
        cluster.create_topic("events", 2)
        produce(cluster, "events", range(10))
        typed("cluster", "backup", old, *data)
        cluster.create_topic("late", 1)
        cluster.kill(1)
        first = offset_in(printed := typed("cluster", "restore", old, "--replace", *data))
        assert 10**9 < first < 2 * 10**9
        cluster.start()
        produce(cluster, "events", range(3))
        produce(cluster, "late", range(3))
        for name, offsets in (("events", f'"0":{first},"1":{first}'), ("late", f'"0":{first}')):
            line = f'startingOffsets={{"{name}":{{{offsets}}}}}'
            described = typed("stream", "describe", name, "--core", cluster.bootstrap)
            assert (line in printed, line in described, f" {first + 3} " in described) == (True, True, True)
        typed("cluster", "backup", new, *data)

    def restore_on_an_empty_disk(others):
        shutil.rmtree(data[1])
        (backup := Backup(old, others)).restore_node(1, data[1], config, replace=False)
        return offset_in("\n".join(backup.offset_lines))

    assert first + 10**9 < restore_on_an_empty_disk([new]) < 10**10
    assert restore_on_an_empty_disk([tmp_path / "unreadable"]) > CLOCK_OFFSET_MIN
    assert offset_in(typed("cluster", "restore", old, "--replace", *data)) > CLOCK_OFFSET_MIN, (
        "the data shows that jump"
    )
    (new / "node-1/offset-mark").unlink()  # as in a backup of 0.4.0
    assert restore_on_an_empty_disk([new]) > CLOCK_OFFSET_MIN
    config.touch()
    large = restore_on_an_empty_disk(None)
    assert CLOCK_OFFSET_MIN < large < restore_on_an_empty_disk([]), "the folder of the settings shows that jump"


def test_a_restore_leaves_the_highest_mark_so_far_and_replaces_a_damaged_one(tmp_path):
    file = tmp_path / FOLDER_NAME / "ours"
    for offset, highest in ((5, 5), (9, 9), (7, 9)):
        remember(NextOffset(Mark(offset, 0)), tmp_path, "ours")
        assert read_mark(file) == Mark(highest, 0)
    file.write_text("damaged")
    remember(NextOffset(Mark(3, 0)), tmp_path, "ours")
    assert read_mark(file) == Mark(3, 0)


def test_many_streams_and_partitions_get_a_few_lines():
    lines = describe(NextOffset(Mark(10**9, 0)), {"a": 5000, "tidegate.edges": 1} | {f"s{n}": 4 for n in range(900)})
    assert len(lines) == 7
    assert max(map(len, lines)) < 120
