"""The copy of what was sent, on a real disk."""

from tests.alarms.receivers import cleared, raised
from tests.support.tmpfs import small_disk
from tidegate_alarms import local_copy
from tidegate_alarms.local_copy import LocalCopy

STATE = {"outbox/a": b"position", "outbox/a/1": b"entry", "snapshot": b"parts"}


def remembered(folder, cluster_id="ours"):
    return [(one.id, one.state) for one in LocalCopy(folder).records(cluster_id)]


async def test_the_next_process_has_the_entries_the_open_alarms_and_the_last_clears(tmp_path, monkeypatch):
    monkeypatch.setattr(local_copy, "CLEARS_MAX", 2)
    await LocalCopy(tmp_path).replace("ours", STATE, map(raised, "abcd"))
    for name in "cab":
        await LocalCopy(tmp_path).take_records([cleared(raised(name))])
    assert remembered(tmp_path) == [("d", "raised"), ("a", "cleared"), ("b", "cleared")]
    assert [key for key in STATE if key in LocalCopy(tmp_path).values] == ["outbox/a/1"]
    assert remembered(tmp_path, "another") == []
    await LocalCopy(tmp_path).replace("another", {})
    assert (remembered(tmp_path, "another"), "outbox/a/1" in LocalCopy(tmp_path).values) == ([], False)


async def test_a_damaged_file_is_replaced_and_a_full_disk_only_delays_the_write(tmp_path):
    with small_disk(tmp_path, 2**20) as disk:
        (disk.path / "sent.sqlite").write_bytes(b"\xff" * 9999)
        await (copy := LocalCopy(disk.path)).replace("ours", {})
        disk.fill()
        await copy.take_records([raised("while full")])
        assert (len(copy.records("ours")), remembered(disk.path)) == (1, [])
        disk.make_room()
        await copy.take_state({"snapshot": b"parts"})
        assert remembered(disk.path) == [("while full", "raised")]
