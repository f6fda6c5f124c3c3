"""Tests that damage loses only the affected events, that loss records name them, and that a backup can be restored."""

import asyncio
import json
import shutil

import pytest

from tests.edge.courier import Core, Courier, crashed, drained
from tests.edge.format1 import migrate_only, write_format1
from tests.edge.logs import EVENTS, TakeNotes, fill, flip
from tests.edge.support import EDGE, event, open_log, stored
from tests.support.seeds import seeded
from tidegate_edge.errors import EventLogDamaged, EventLogFailed, EventLogInUse
from tidegate_edge.event_log.opening import FILE_NAME
from tidegate_edge.event_log.recovery.backup import back_up, restore
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.event import LOSS_STREAM


async def lost_from(directory, core=None):
    """How many events are lost; each is delivered whole or named in a loss record, and sequences go on."""
    async with open_log(directory) as log:
        await log.append([event(EVENTS + 1)])
        core = await drained(log, core)
    assert [record.value for record in core.records["events"]] == [event(n).payload for n in core.sequences()]
    losses = [json.loads(record.value) for record in core.records[LOSS_STREAM]]
    lost = [loss["first_sequence"] + n for loss in losses for n in range(loss["count"])]
    assert sorted(core.sequences() + lost) == list(range(1, EVENTS + 2))
    return len(lost)


@pytest.mark.slow
async def test_whichever_page_is_destroyed_no_more_than_its_events_are_lost(tmp_path):
    chance = seeded()
    async with open_log(tmp_path) as log:
        await fill(log)
    content = (tmp_path / FILE_NAME).read_bytes()
    copy = tmp_path / "copy"
    for page in (*range(14), *chance.sample(range(14, len(content) // 2048), 10)):
        copy.mkdir()
        rubbish = chance.choice([bytes(2048), chance.randbytes(2048)])
        (copy / FILE_NAME).write_bytes(content[: page * 2048] + rubbish + content[(page + 1) * 2048 :])
        assert await lost_from(copy) <= 8 * 40, page
        shutil.rmtree(copy)


async def test_a_flipped_bit_costs_one_run_and_batches_notes_and_the_old_file_are_kept(tmp_path):
    core = Core()
    async with open_log(tmp_path) as log:
        await fill(log)
        await (await Courier(log, core.produce).start()).cut(target_bytes=5000)
    flip(tmp_path / FILE_NAME, 301)
    content = (tmp_path / FILE_NAME).read_bytes()
    async with open_log(tmp_path) as log:
        assert log.stats.losses["damaged"] == 40
        assert await log.change(TakeNotes()) == [b"note"] * 16
    assert await lost_from(tmp_path, core) == 40
    assert (tmp_path / "damaged-1" / FILE_NAME).read_bytes() == content


async def test_what_is_left_of_a_damaged_batch_in_flight_is_cut_anew(tmp_path):
    async with open_log(tmp_path) as log:
        await fill(log)
        await (await Courier(log, None).start()).cut(sends=False)
    flip(tmp_path / FILE_NAME, 301)
    assert await lost_from(tmp_path) == 40


async def test_a_file_that_is_cut_short_keeps_its_first_events(tmp_path):
    async with open_log(tmp_path) as log:
        await fill(log)
    path = tmp_path / FILE_NAME
    path.write_bytes(path.read_bytes()[:-20_000])
    assert 0 < await lost_from(tmp_path) < EVENTS / 2


async def test_commits_behind_a_damaged_frame_of_the_write_ahead_log_are_kept(tmp_path):
    async with open_log(tmp_path) as log:
        await fill(log)
        copy = crashed(tmp_path, tmp_path / "copy")
    flip(copy / f"{FILE_NAME}-wal", 61)
    assert await lost_from(copy) == 40


async def test_damage_in_a_large_log_ends_it_when_it_is_read_and_is_mended_by_the_next_start(tmp_path, monkeypatch):
    monkeypatch.setattr("tidegate_edge.event_log.opening.SMALL_BYTES_MAX", 0)
    async with open_log(tmp_path) as log:
        await fill(log)
    flip(tmp_path / FILE_NAME, 301)
    async with open_log(tmp_path) as log:
        with pytest.raises(EventLogFailed, match="checksum"):
            await stored(log)
    assert await lost_from(tmp_path) == 40


@pytest.mark.parametrize("is_migrated", [False, True])
async def test_rows_of_format_1_are_salvaged_too(tmp_path, is_migrated):
    write_format1(tmp_path, [event(n) for n in range(1, EVENTS + 1)], cuts=[(1, 5)])
    if is_migrated:
        migrate_only(tmp_path)
    content = bytearray((tmp_path / FILE_NAME).read_bytes())
    start = content.index(event(300).payload) // 4096 * 4096
    content[start : start + 4096] = bytes(4096)
    (tmp_path / FILE_NAME).write_bytes(content)
    assert 0 < await lost_from(tmp_path) < 70


async def test_a_garbled_row_of_format_1_costs_only_its_event(tmp_path):
    write_format1(tmp_path, [event(n, headers=(("a", "b"),) if n == 300 else None) for n in range(1, EVENTS + 1)])
    path = tmp_path / FILE_NAME
    path.write_bytes(path.read_bytes().replace(b'[["a"', b'[{"a"'))
    assert await lost_from(tmp_path) == 1


async def test_a_file_with_nothing_of_an_event_log_is_refused_and_left_as_it_is(tmp_path):
    content = seeded().randbytes(500_000)
    (tmp_path / FILE_NAME).write_bytes(content)
    with pytest.raises(EventLogDamaged, match="no event is found"):
        async with open_log(tmp_path):
            pass
    assert (tmp_path / FILE_NAME).read_bytes() == content


@pytest.mark.slow
async def test_a_backup_ends_while_commits_follow_each_other_and_has_all_that_was_acknowledged(tmp_path):
    async with open_log(tmp_path / "card") as log:
        await log.append([event(number, payload=bytes(4000)) for number in range(3000)])
        copying = asyncio.create_task(asyncio.to_thread(back_up, tmp_path / "card", tmp_path / "backup"))
        async with asyncio.timeout(60):
            while not copying.done():
                await log.append([event(0)])
    backup = copying.result()
    assert backup.edge == EDGE
    assert backup.events >= 3000
    assert restore(tmp_path / "backup", tmp_path / "new") == backup
    async with open_log(tmp_path / "new") as log:
        assert (await drained(log)).sequences() == list(range(1, backup.events + 1))


async def test_a_restore_replaces_a_log_only_if_asked_with_a_whole_backup_and_keeps_the_old_one(tmp_path):
    backup = tmp_path / "backup"
    async with open_log(tmp_path / "running") as log:
        await fill(log)
        back_up(tmp_path / "running", backup)
        await log.append([event(0)])
        with pytest.raises(EventLogInUse):
            restore(backup, tmp_path / "running", replace=True)
        card = crashed(tmp_path / "running", tmp_path / "card")
    with pytest.raises(ConfigError, match="has an event log"):
        restore(backup, card)
    with pytest.raises(ConfigError, match="event log itself uses"):
        back_up(card, card / FILE_NAME)
    restore(backup, card, replace=True)
    flip(backup, 301)
    with pytest.raises(EventLogDamaged):
        restore(backup, card, replace=True)
    async with open_log(card) as new, open_log(card / "replaced-1") as old:
        assert (new.stats.events, old.stats.events) == (EVENTS, EVENTS + 1)


async def test_a_replacement_that_a_crash_interrupted_is_finished_by_the_next_start(tmp_path):
    async with open_log(tmp_path) as log:
        await fill(log)
    (tmp_path / FILE_NAME).rename(tmp_path / f"{FILE_NAME}.damaged")
    assert await lost_from(tmp_path) == 0
