"""A node that remembers its cluster never starts as a new one."""

import asyncio
import shutil
from contextlib import suppress

import pytest

from tests.support.ports import free_ports
from tests.support.waiting import until
from tidegate_core import service
from tidegate_core.settings import CoreSettings
from tidegate_wire.errors import IntegrityError


def node(folder, **values):
    folder.mkdir(exist_ok=True)
    files = {"data_dir": folder / "data", "cluster_file": folder / "cluster.json", "ready_file": folder / "ready"}
    return CoreSettings(**{"listen": "127.0.0.1:0", **files, **values})


async def start_and_stop(*nodes):
    """Run the nodes until all are ready, and raise the error of one that exits."""
    for one in nodes:
        one.ready_file.unlink(missing_ok=True)
    tasks = [asyncio.create_task(service.run(one)) for one in nodes]
    try:
        await until(
            lambda: all(one.ready_file.exists() for one in nodes) or any(map(asyncio.Task.done, tasks)), "ready"
        )
    finally:
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
    for error in results:
        with suppress(asyncio.CancelledError):
            raise error


@pytest.mark.parametrize(
    ("lost", "reason"),
    [("", "does not exist"), ("*", "holds no data"), ("meta.json", "has no meta.json"), ("[_v]*", "no metadata log")],
)
async def test_a_single_node_refuses_to_start_without_its_data(tmp_path, lost, reason):
    await start_and_stop(settings := node(tmp_path))
    for path in list(settings.data_dir.glob(lost)) if lost else [settings.data_dir]:
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    left = sorted(tmp_path.glob("data/*"))
    with pytest.raises(IntegrityError, match=reason) as refusal:
        await start_and_stop(settings)
    assert ("server restore" in refusal.value.hint, sorted(tmp_path.glob("data/*"))) == (True, left)


async def test_an_existing_node_learns_its_cluster_and_then_refuses_another_until_its_file_is_deleted(tmp_path):
    await start_and_stop(node(tmp_path / "a", cluster_file=None))
    await start_and_stop(other := node(tmp_path / "b"))
    await start_and_stop(own := node(tmp_path / "a"))
    with pytest.raises(IntegrityError, match="another cluster's"):
        await start_and_stop(swapped := node(tmp_path / "a", data_dir=other.data_dir))
    own.cluster_file.unlink()
    await start_and_stop(swapped)
    assert own.cluster_file.read_text() == other.cluster_file.read_text()


async def test_a_damaged_file_still_guards_and_is_repaired(tmp_path):
    await start_and_stop(settings := node(tmp_path))
    whole = settings.cluster_file.read_text()
    settings.cluster_file.write_text("")
    with pytest.raises(IntegrityError, match="data is gone"):
        await start_and_stop(node(tmp_path, data_dir=tmp_path / "empty"))
    await start_and_stop(settings)
    assert settings.cluster_file.read_text() == whole


@pytest.mark.slow
async def test_three_empty_nodes_form_no_new_cluster_nor_join_one(tmp_path):
    addresses = {number: f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), start=1)}
    voters = tuple(f"{number}@{at}" for number, at in addresses.items())
    nodes = [
        node(tmp_path / str(number), node_id=number, listen=at, voters=voters, shutdown_timeout_s=0.1)
        for number, at in addresses.items()
    ]
    await start_and_stop(*nodes)
    for one in nodes:
        shutil.rmtree(one.data_dir)
    with pytest.raises(IntegrityError, match="no other node has the data"):
        await start_and_stop(*nodes)
    nodes[0].cluster_file.unlink()
    with pytest.raises(IntegrityError, match="but the other nodes to cluster"):
        await start_and_stop(*nodes)
