"""A `Table` that several tasks share, and one whose stream gets site keys."""

import asyncio

import pytest

from tests.sdk.streams import payloads, put
from tidegate import Table
from tidegate.errors import ConfigError
from tidegate_wire.uplink.event import SITE_KEY_HEADER


@pytest.mark.parametrize("wrap", [lambda waiting: waiting, asyncio.create_task], ids=["direct", "in another task"])
async def test_a_busy_task_gets_the_change_that_another_task_has_already_seen(core, wrap):
    stream, shown, sent = core.new_stream(partitions=1), asyncio.Queue(), asyncio.Semaphore(0)
    put(core, stream, ("door", b"0"))

    async def slow_view():
        while True:
            shown.put_nowait(table["door"].payload)
            await sent.acquire()
            await wrap(table.changed())

    async with asyncio.timeout(40), Table(stream, core=core.address) as table, asyncio.TaskGroup() as tasks:
        view = tasks.create_task(slow_view())
        assert await shown.get() == b"0"
        for state in (b"1", b"2"):
            put(core, stream, ("door", state))
            await table.changed()
            sent.release()
            assert await shown.get() == state
        view.cancel()


async def test_an_old_change_wakes_neither_the_same_task_nor_a_new_one(core):
    async def keeps_waiting():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(table.changed(), 0.05)

    stream = core.new_stream(partitions=1)
    async with asyncio.timeout(40), Table(stream, core=core.address) as table:
        put(core, stream, ("door", b"open"))
        await table.changed()
        await keeps_waiting()
        await asyncio.create_task(keeps_waiting())
        assert await asyncio.to_thread(payloads, table) == {"door": b"open"}


async def test_every_waiting_task_gets_the_tables_error(core):
    async def follow():
        with pytest.raises(ConfigError, match="more than 1 keys"):
            await table.changed()

    stream = core.new_stream(partitions=1)
    put(core, stream, ("door", b"open"))
    async with asyncio.timeout(40), Table(stream, core=core.address, keys_max=1) as table:
        put(core, stream, ("saw", b"on"))
        await asyncio.gather(follow(), follow(), follow())


async def test_a_device_keeps_its_entry_when_the_site_enters_the_key(core):
    stream, edge = core.new_stream(partitions=1), ("edge", b"shop")
    put(core, stream, ("door", b"old"), ("saw", b"old"), headers=[edge])
    put(
        core,
        stream,
        ("shop/door", b"new"),
        ("shop/saw", b"new"),
        headers=[SITE_KEY_HEADER, edge, ("a", b""), ("a", b"")],
    )
    put(core, stream, ("shop/door", b"a user property"), headers=[edge, SITE_KEY_HEADER])
    put(core, stream, ("shop/saw", None), ("other-shop/door", None))
    async with Table(stream, core=core.address) as table:
        assert payloads(table) == {"door": b"new", "shop/door": b"a user property"}
        assert table["door"].user_properties == [("a", ""), ("a", "")]
        assert table["shop/door"].user_properties == [("key-format", "edge/device")]


async def test_a_name_that_a_second_site_begins_to_use_is_kept_apart(core):
    def publish(site, *records):
        put(core, stream, *records, headers=[("edge", site)])

    stream = core.new_stream(partitions=1)
    publish(b"north", ("freezer", b"-18"), ("door", b"shut"))
    publish(b"east", ("south/freezer", b"a device with a slash"))
    async with asyncio.timeout(40), Table(stream, core=core.address) as table:
        assert (table["freezer"].payload, table["north", "freezer"].payload) == (b"-18", b"-18")
        assert ("south", "freezer") not in table
        publish(b"south", ("freezer", b"4"))
        await table.changed()
        others = {"door": b"shut", "east/south/freezer": b"a device with a slash"}
        assert payloads(table) == {"north/freezer": b"-18", "south/freezer": b"4"} | others
        assert table[table["south/freezer"].device_id].payload == b"4"
        with pytest.raises(KeyError, match="several sites"):
            table["freezer"]
        put(core, stream, ("freezer", None))
        await table.changed()
        assert payloads(table) == others
    async with Table(stream, core=core.address) as table:
        assert payloads(table) == others
