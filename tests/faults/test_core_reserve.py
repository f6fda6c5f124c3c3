"""Tests that a core whose disk has no free byte starts, serves, deletes, reports the full disk, and resumes."""

import os
import shutil
import subprocess
import threading
import time
from contextlib import ExitStack, closing, contextmanager

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient

from tests.cli.commands.stream_checks import Operator
from tests.cli.commands.tidegate import in_process
from tests.support.cluster import Cluster
from tests.support.commits import V0_4_0
from tests.support.gateway import Gateway
from tests.support.kafka_requests import produce
from tests.support.tmpfs import SmallDisk, small_disk
from tests.support.waiting import wait_until
from tidegate_core.log.reserve import Pool, Reserve, take_spare, using_reserve
from tidegate_wire.kafka.messages import ErrorCode

pytestmark = pytest.mark.slow

MIB = 2**20
DISK_BYTES = 128 * MIB
EVENTS = 16
"""Of half a MiB each, which is more than a node needs to resume."""


@contextmanager
def ext4_disk(directory, size_bytes):
    image, path = directory / "image", directory / "disk"
    path.mkdir()
    subprocess.run(["mkfs.ext4", "-q", "-b", "4096", "-m", "0", image, f"{size_bytes // 1024}k"], check=True)
    if subprocess.run(["mount", "-o", "loop", image, path], check=False).returncode:
        pytest.skip("a loop device can't be mounted here")
    try:
        yield SmallDisk(path)
    finally:
        subprocess.run(["umount", "--lazy", path], check=False)
        image.unlink()


@contextmanager
def kept_full(disk):
    """Another program takes every byte that becomes free."""

    def grab():
        while not done.wait(0.001):
            disk.fill()

    disk.fill()
    done = threading.Event()
    (thread := threading.Thread(target=grab)).start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def cluster_on(disk, directory, nodes=1):
    return Cluster(directory, nodes, data_dirs={node: disk.path / f"core-{node}" for node in range(1, nodes + 1)})


def send(cluster, topic, size_bytes=10):
    address = cluster.plans[cluster.leader(topic, 0)].address
    return produce(address, topic, 0, key=b"k", value=os.urandom(size_bytes), timeout_s=20)[0]


def load(cluster, *topics):
    for topic in topics:
        cluster.create_topic(topic, 1)
        for _ in range(EVENTS):
            wait_until(lambda topic=topic: send(cluster, topic, MIB // 2) is ErrorCode.none, 30, "an event is stored")


def wait_freed(disk, topic):
    def is_freed():
        try:
            return sum(path.stat().st_size for path in disk.path.glob(f"core-*/{topic}-0*/*")) < MIB // 2
        except FileNotFoundError:
            return False

    wait_until(is_freed, 70, f"the space of {topic} is freed")


def spares(disk):
    return set(disk.path.glob("core-*/reserve/*"))


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    ("make_disk", "nodes"),
    [
        (small_disk, 1),
        pytest.param(ext4_disk, 1, marks=[pytest.mark.long, pytest.mark.peer("mkfs.ext4")]),
        pytest.param(ext4_disk, 3, marks=[pytest.mark.long, pytest.mark.peer("mkfs.ext4")]),
    ],
)
def test_it_starts_serves_and_deletes_while_another_program_takes_every_byte(tmp_path, make_disk, nodes):
    with make_disk(tmp_path, nodes * DISK_BYTES) as disk, cluster_on(disk, tmp_path, nodes) as cluster:
        cluster.start()
        run, whole = Operator(cluster.bootstrap).run, spares(disk)
        load(cluster, "aged", "deleted", "trimmed", "later")
        with kept_full(disk):
            for end in (cluster.kill, cluster.stop):
                end(*cluster.node_ids)
                cluster.start()
            wait_until(lambda: send(cluster, "aged") is ErrorCode.kafka_storage_error, 30, "events are refused")
            with closing(Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "first"})) as consumer:
                consumer.assign([TopicPartition("aged", 0, 0)])
                assert len(consumer.consume(EVENTS, 60)) == EVENTS
                consumer.committed([TopicPartition("aged", 0)], timeout=60)
                consumer.commit(asynchronous=False)
            run("stream alter aged --retention 1s --yes")
            wait_freed(disk, "aged")
            run("stream delete deleted --yes")
            wait_freed(disk, "deleted")
            admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
            (trimming,) = admin.delete_records([TopicPartition("trimmed", 0, -1)]).values()
            trimming.result(60)
            wait_freed(disk, "trimmed")
        disk.make_room()
        wait_until(lambda: spares(disk) == whole, 30, "the reserve is whole again")
        disk.fill()
        run("stream alter later --retention 1s --yes")
        wait_until(lambda: send(cluster, "trimmed") is ErrorCode.none, 70, "the freed space is enough to resume")
        cluster.kill(*cluster.node_ids)
        cluster.start()
        with closing(Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "first"})) as consumer:
            (stored,) = consumer.committed([TopicPartition("aged", 0)], timeout=60)  # it waits for the election
        assert stored.offset == EVENTS
        assert not any("damage" in cluster.output(node) for node in cluster.node_ids)


@pytest.mark.long
@pytest.mark.parametrize("end", [Cluster.kill, Cluster.stop])
def test_the_full_disk_of_version_0_4_0_is_freed(tmp_path, end):
    with small_disk(tmp_path, DISK_BYTES) as disk, cluster_on(disk, tmp_path) as cluster:
        plan, old = cluster.plans[1], {"PYTHONPATH": V0_4_0.python_path()}
        plan.env = old
        cluster.start()
        load(cluster, "aged", "kept")
        end(cluster, 1)
        disk.fill()
        plan.env = {}
        cluster.start()
        Operator(cluster.bootstrap).run("stream alter aged --retention 1s --yes")
        wait_freed(disk, "aged")
        wait_until(lambda: bool(spares(disk)), 30, "a reserve is created")
        assert Operator(cluster.bootstrap).json("stream describe kept")["events"] == EVENTS
        assert "damage" not in cluster.output(1)


def test_status_reports_leave_the_reserve_for_alarms_and_alarms_leave_it_for_deleting(tmp_path):
    with small_disk(tmp_path, DISK_BYTES) as disk, cluster_on(disk, tmp_path) as cluster:
        cluster.plans[1].wrapper = ["sh", "-c", f'exec "$@" 2>>{disk.path}/log', "sh"]
        cluster.start()
        operator = Operator(cluster.bootstrap)
        load(cluster, "aged")
        disk.fill()
        stored = {}
        for topic in ("tidegate.edges", "tidegate.alarms"):
            cluster.create_topic(topic, 1)
            stored[topic] = next(n for n in range(1000) if send(cluster, topic, 30_000) is not ErrorCode.none)
            assert 30 < stored[topic] < 100
        for _ in range(2):
            cluster.kill(1)
            cluster.start()
        assert {topic: operator.json(f"stream describe {topic}")["events"] for topic in stored} == stored
        operator.run("stream alter aged --retention 1s --yes")
        wait_freed(disk, "aged")
        cluster.stop(1)


def test_a_copied_reserve_gets_its_blocks_again(tmp_path):
    with small_disk(tmp_path, DISK_BYTES) as disk:
        Reserve(disk.path, 3 * MIB).fill()
        shutil.copytree(disk.path / "reserve", (copy := disk.path / "copy") / "reserve")
        with using_reserve(copy, Pool.STATE):
            assert not take_spare(copy / "file", 100_000)
            Reserve(copy, 3 * MIB).fill()
            disk.fill()
            assert take_spare(copy / "file", 100_000)
        with (copy / "file").open("ab", buffering=0) as file:
            assert file.write(bytes(100_000)) == 100_000


@pytest.mark.long
@pytest.mark.timeout(240)
@pytest.mark.parametrize("options", [[], ["--disk-reserve-bytes", "0"]], ids=["reserve", "none"])
def test_status_and_doctor_call_it_a_full_disk(tmp_path, options):
    with ExitStack() as stack:
        disk = stack.enter_context(small_disk(tmp_path, DISK_BYTES))
        gateway = stack.enter_context(
            Gateway(tmp_path, options={"core": options}, data_dirs={"core": disk.path / "core"})
        )
        gateway.start("core", "bridge", "edge")
        operator, fleet = Operator(gateway.address("core")), gateway.start_fleet(devices=2, rate_hz=10.0)
        wait_until(lambda: gateway.read("events") and gateway.read("tidegate.bridges"), 60, "the gateway works")
        with kept_full(disk):
            time.sleep(75)  # the last blocks fill up, and reports that are not stored become overdue
            attention = operator.json("status")["attention"]
            text = operator.run("status --all").stdout
            doctor = in_process("doctor", "--core", operator.core).output
        assert attention[0]["kind"] == "disk full"
        assert "--retention" in attention[0]["hint"]
        assert ("not known, because the core's disk is full" if options else "1 of 1 online") in text
        said = (text + doctor + gateway.part("edge").output()).lower()
        assert not [word for word in ("offline", "silent", "damage", "no bridge", "stuck") if word in said], said
        assert "the disk of node 1 is full" in doctor
        disk.make_room()
        gateway.end_fleet(fleet)
        gateway.assert_holds()
