"""Tests how doctor judges recorded or invented measurements, without I/O."""

import errno
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tidegate.kafka_admin import Allowed, ClusterInfo, PartitionInfo, TopicInfo
from tidegate_admin.observe.doctor.checks import make_plan
from tidegate_admin.observe.doctor.core import CoreReach, judge_core
from tidegate_admin.observe.doctor.data_dir import (
    DataDir,
    Mount,
    SyncTimes,
    find_mount,
    judge_data_dir,
    judge_file_system,
    judge_room,
    judge_sync,
)
from tidegate_admin.observe.doctor.findings import CheckResult, Finding
from tidegate_admin.observe.doctor.machine import (
    ClockState,
    Limits,
    Versions,
    available_bytes,
    judge_clock,
    judge_memory,
    judge_open_files,
    judge_versions,
    needed_packages,
)
from tidegate_admin.observe.doctor.mqtt import MqttAnswer, MqttReach, judge_mqtt
from tidegate_admin.observe.doctor.ports import PortState, judge_port, listening_sockets
from tidegate_admin.observe.doctor.service import Service
from tidegate_admin.units import size
from tidegate_runtime.address import Address, MqttUrl
from tidegate_runtime.kafka_client.login import Login

GIB = 1024**3
EXT4 = Mount(mount_point="/", kind="ext4", device="8:1")
HERE = Address("127.0.0.1", 1883)

MOUNTINFO = """\
22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw
23 22 0:21 / /proc rw,nosuid - proc proc rw
40 22 0:36 / /var/lib/my\\040data rw - tmpfs tmpfs rw,size=1024k
41 22 8:17 / /var rw shared:7 - xfs /dev/sdb1 rw
42 41 0:40 / /var/lib/my\\040data rw - nfs4 server:/export rw
a line that is none
"""

PROC_NET_TCP = """\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:075B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 12345 1 0 100 0 0 10 0
   1: 0100007F:075B 0100007F:9C40 01 00000000:00000000 00:00000000 00000000     0        0 12399 1 0 20 4 30 10 -1
   2: 00000000:2384 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 777 1 0 100 0 0 10 0
"""


def data_dir(
    *, problem: str = "", free: int = 50 * GIB, total: int = 100 * GIB, mount: Mount | None = EXT4, there: bool = True
) -> DataDir:
    return DataDir(path=Path("/data"), there=there, problem=problem, free_bytes=free, total_bytes=total, mount=mount)


def mount(kind: str) -> Mount:
    return Mount(mount_point="/data", kind=kind, device="0:9")


def sync_times(*times_us: int, write_cache: str | None = None) -> SyncTimes:
    return SyncTimes(times_us=sorted(times_us), write_cache=write_cache, rotational=False)


def assert_helps(finding: Finding) -> None:
    assert bool(finding.remedy) == (finding.verdict in {CheckResult.WARNING, CheckResult.FAILED})
    assert bool(finding.exit_code) == (finding.verdict is CheckResult.FAILED)


@pytest.mark.parametrize(
    ("path", "kind"), [("/home", "ext4"), ("/var/log", "xfs"), ("/variable", "ext4"), ("/var/lib/my data/x", "nfs4")]
)
def test_the_mount_of_a_path_is_the_longest_and_the_last(path: str, kind: str) -> None:
    found = find_mount(path, MOUNTINFO)
    assert found is not None
    assert found.kind == kind


@pytest.mark.parametrize(
    ("kind", "verdict"),
    [
        ("ext4", CheckResult.OK),
        ("xfs", CheckResult.OK),
        ("btrfs", CheckResult.OK),
        ("tmpfs", CheckResult.WARNING),
        ("overlay", CheckResult.WARNING),
        ("nfs4", CheckResult.WARNING),
        ("cifs", CheckResult.WARNING),
    ],
)
def test_file_systems_that_do_not_keep_what_they_are_given_are_warned_of(kind: str, verdict: CheckResult) -> None:
    volatile = "/data is a RAM file system (tmpfs)" if kind == "tmpfs" else None
    finding = judge_file_system(replace(data_dir(mount=mount(kind)), volatile=volatile))
    assert finding is not None
    assert finding.verdict is verdict
    assert_helps(finding)


def test_ram_fails_the_check_of_an_edge_that_does_not_allow_it() -> None:
    found = replace(data_dir(mount=mount("tmpfs")), volatile="/data is a RAM file system (tmpfs)")
    assert judge_file_system(found, must_last=True).verdict is CheckResult.FAILED


def test_a_file_system_that_is_not_known_is_not_spoken_of() -> None:
    assert judge_file_system(data_dir(mount=None)) is None


@pytest.mark.parametrize(
    ("found", "verdict"),
    [
        (data_dir(), CheckResult.OK),
        (data_dir(there=False), CheckResult.OK),
        (replace(data_dir(problem="/data: Read-only file system"), error=errno.EROFS), CheckResult.FAILED),
        (replace(data_dir(problem="/data: No space left on device"), error=errno.ENOSPC), CheckResult.FAILED),
    ],
)
def test_a_data_directory_has_to_be_writable(found: DataDir, verdict: CheckResult) -> None:
    finding = judge_data_dir(found)
    assert finding.verdict is verdict
    assert ("free up space" in finding.remedy) == ("No space" in found.problem)
    assert ("stream alter" in judge_data_dir(found, is_of_core=True).remedy) == ("No space" in found.problem)
    assert_helps(finding)


@pytest.mark.parametrize(
    ("free", "least", "backlog", "verdict"),
    [
        (50 * GIB, 0, None, CheckResult.OK),
        (50 * GIB, 0, 10 * GIB, CheckResult.OK),
        (GIB // 2, 0, None, CheckResult.WARNING),
        (5 * GIB, 0, 10 * GIB, CheckResult.WARNING),
        (GIB, 2 * GIB, None, CheckResult.FAILED),
        (1_000, 0, None, CheckResult.FAILED),
    ],
)
def test_room(free: int, least: int, backlog: int | None, verdict: CheckResult) -> None:
    finding = judge_room(data_dir(free=free), free_bytes_min=least, backlog_bytes_max=backlog)
    assert finding.verdict is verdict
    assert_helps(finding)


def test_a_backlog_that_does_not_fit_is_answered_with_one_that_does() -> None:
    finding = judge_room(data_dir(free=5 * GIB), free_bytes_min=GIB, backlog_bytes_max=10 * GIB)
    assert f"--backlog-bytes-max {4 * GIB}" in finding.remedy


def test_a_disk_of_200_samples_is_ok() -> None:
    finding = judge_sync(sync_times(*range(300, 500), write_cache="write through"), EXT4, component="edge")
    assert finding.verdict is CheckResult.OK
    assert finding.found == (
        "fdatasync of 512 bytes: p50 400 us, p99 498 us; a solid-state disk, write cache: write through"
    )


def test_a_disk_that_is_too_fast_is_not_believed() -> None:
    finding = judge_sync(sync_times(*[4] * 190, *[200] * 10), EXT4, component="edge")
    assert finding.verdict is CheckResult.WARNING
    assert "acknowledges before it has written, or it is RAM" in finding.found
    assert_helps(finding)


def test_ram_is_called_ram_though_it_is_slow() -> None:
    finding = judge_sync(sync_times(*[4_000] * 200), mount("tmpfs"), component="core")
    assert finding.verdict is CheckResult.WARNING
    assert "this is RAM" in finding.found


@pytest.mark.parametrize(("component", "remedy"), [("edge", "--commit-interval-ms"), ("core", "a faster disk")])
def test_a_slow_disk_is_warned_of_with_what_helps_the_part(component: str, remedy: str) -> None:
    finding = judge_sync(sync_times(*[5_000] * 190, *[250_000] * 10), EXT4, component=component)
    assert finding.verdict is CheckResult.WARNING
    assert "p99 250.0 ms" in finding.found
    assert remedy in finding.remedy


def test_a_single_sample_is_every_percentile() -> None:
    assert sync_times(7).percentile_us(99) == 7


def clock(*, is_synchronized: bool, error_ms_max: int, year: int = 2026) -> ClockState:
    installed = datetime(2026, 3, 1, tzinfo=UTC)
    return ClockState(
        is_synchronized=is_synchronized,
        error_ms_max=error_ms_max,
        now=datetime(year, 4, 1, tzinfo=UTC),
        installed=installed,
    )


@pytest.mark.parametrize(
    ("state", "verdict"),
    [
        (None, CheckResult.SKIPPED),
        (clock(is_synchronized=True, error_ms_max=20), CheckResult.OK),
        (clock(is_synchronized=True, error_ms_max=16_000), CheckResult.WARNING),
        (clock(is_synchronized=False, error_ms_max=0), CheckResult.WARNING),
        (clock(is_synchronized=True, error_ms_max=20, year=1970), CheckResult.FAILED),
    ],
)
def test_the_clock(state: ClockState | None, verdict: CheckResult) -> None:
    assert judge_clock(state).verdict is verdict


def port(error: int, *holders: str) -> PortState:
    return PortState(setting="listen", address=HERE, error=error, reason="reason", holders=holders)


@pytest.mark.parametrize(
    ("state", "verdict", "words"),
    [
        (port(0), CheckResult.OK, "free"),
        (port(errno.EADDRINUSE, "77 mosquitto -p 1883"), CheckResult.FAILED, "77 mosquitto"),
        (port(errno.EADDRINUSE, "78 python -m tidegate edge --id a"), CheckResult.WARNING, "78 python"),
        (port(errno.EADDRINUSE), CheckResult.FAILED, "only root can see"),
        (port(errno.EACCES), CheckResult.FAILED, "reason"),
        (port(errno.EADDRNOTAVAIL), CheckResult.FAILED, "no such address"),
    ],
)
def test_ports(state: PortState, verdict: CheckResult, words: str) -> None:
    finding = judge_port(state, component="edge")
    assert finding.verdict is verdict
    assert words in finding.found
    assert_helps(finding)


@pytest.mark.parametrize(
    ("holders", "user", "verdict"),
    [
        (["7 tidegate edge"], 61000, CheckResult.OK),
        ([], 61000, CheckResult.OK),  # without sudo, only the socket's owner is visible
        (["8 tidegate edge"], 61000, CheckResult.WARNING),
        ([], 110, CheckResult.FAILED),
    ],
)
def test_a_port_that_the_running_service_holds_is_no_problem(
    holders: list[str], user: int, verdict: CheckResult
) -> None:
    service = Service(unit="tidegate-edge", pid=7, user=61000, open_files=1, resident_bytes=1)
    state = replace(port(errno.EADDRINUSE, *holders), users=frozenset({user}))
    assert judge_port(state, component="edge", service=service).verdict is verdict


def test_only_sockets_that_listen_on_the_port_are_its_holders() -> None:
    assert listening_sockets(PROC_NET_TCP, 1883).keys() == {"12345"}
    assert listening_sockets(PROC_NET_TCP, 9092).keys() == {"777"}
    assert listening_sockets("", 9092) == {}


def test_open_files_and_how_to_have_more() -> None:
    limits = Limits(open_files=4096, memory_bytes=GIB)
    assert judge_open_files(limits, needed=4000).verdict is CheckResult.OK
    assert judge_open_files(limits, needed=6000).remedy.startswith("LimitNOFILE=6000")


def test_memory() -> None:
    (free,) = available_bytes("MemTotal:  16 kB\nMemAvailable:    2097152 kB\n")
    limits = Limits(open_files=1, memory_bytes=free)
    assert judge_memory(limits, needed_bytes=2 * GIB).verdict is CheckResult.OK
    assert judge_memory(limits, needed_bytes=2 * GIB + 1).verdict is CheckResult.WARNING
    unknown = Limits(open_files=1, memory_bytes=None)
    assert judge_memory(unknown, needed_bytes=1).verdict is CheckResult.SKIPPED


REQUIREMENTS = (
    "pydantic>=2.10",
    "crc32c>=2.7; extra == 'records'",
    'kio>=0.6.5; extra == "core"',
    "tidegate[records]; extra == 'core'",
    "paho-mqtt>=2.1; extra == 'edge'",
)


def test_an_extra_brings_the_packages_of_the_extras_it_names() -> None:
    assert dict(needed_packages(REQUIREMENTS, None)) == {"pydantic": "2.10"}
    assert dict(needed_packages(REQUIREMENTS, "core")) == {"pydantic": "2.10", "crc32c": "2.7", "kio": "0.6.5"}


@pytest.mark.parametrize(
    ("kio", "verdict"),
    [("0.6.5", CheckResult.OK), ("0.10.0", CheckResult.OK), ("0.6.4", CheckResult.FAILED), (None, CheckResult.FAILED)],
)
def test_versions(kio: str | None, verdict: CheckResult) -> None:
    installed = {"tidegate": "0.1.0"} | ({} if kio is None else {"kio": kio})
    versions = Versions(python="3.15.1", openssl="3.6.5", system="Linux", needed={"kio": "0.6.5"}, installed=installed)
    finding = judge_versions(versions, "core")
    assert finding.verdict is verdict
    assert ("Python 3.15.1, OpenSSL 3.6.5" in str(finding)) == (verdict is CheckResult.OK)
    assert_helps(finding)


@pytest.mark.parametrize(
    ("answer", "verdict", "exit_code"),
    [
        (MqttAnswer.ACCEPTED, CheckResult.OK, 0),
        (MqttAnswer.REFUSED, CheckResult.FAILED, 4),
        (MqttAnswer.STRANGE, CheckResult.FAILED, 4),
        (MqttAnswer.CLOSED, CheckResult.FAILED, 4),
        (MqttAnswer.SILENT, CheckResult.FAILED, 3),
        (MqttAnswer.UNREACHABLE, CheckResult.FAILED, 3),
    ],
)
def test_what_answers_to_a_connect(answer: MqttAnswer, verdict: CheckResult, exit_code: int) -> None:
    finding = judge_mqtt(MqttReach(url=MqttUrl(HERE), answer=answer, reason="why"), name="uplink")
    assert (finding.verdict, finding.exit_code) == (verdict, exit_code)
    assert_helps(finding)


def cluster(
    *, leader: int | None, in_sync: tuple[int, ...], controller: int | None = 1, there: tuple[int, ...] = (1, 2)
) -> CoreReach:
    partition = PartitionInfo(partition=0, leader=leader, leader_epoch=1, replicas=(1, 2), in_sync=in_sync)
    nodes = {node: Address("a", node) for node in there}
    topics = {"events": TopicInfo(name="events", internal=False, partitions=(partition,))}
    info = ClusterInfo(cluster_id="c", controller=controller, nodes=nodes, topics=topics)
    return CoreReach(core="a:1", cluster=info, silent_nodes={})


@pytest.mark.parametrize(
    ("reach", "verdicts"),
    [
        (cluster(leader=1, in_sync=(1, 2)), [CheckResult.OK, CheckResult.OK]),
        (cluster(leader=1, in_sync=(1,)), [CheckResult.OK, CheckResult.WARNING]),
        (cluster(leader=None, in_sync=()), [CheckResult.OK, CheckResult.FAILED]),
        (cluster(leader=1, in_sync=(1, 2), controller=None), [CheckResult.OK, CheckResult.FAILED, CheckResult.OK]),
        (cluster(leader=1, in_sync=(1,), there=(1,)), [CheckResult.OK, CheckResult.FAILED]),
        (CoreReach(core="a:1", problem="refused"), [CheckResult.FAILED]),
    ],
)
def test_what_a_cluster_says(reach: CoreReach, verdicts: list[CheckResult]) -> None:
    findings = judge_core(reach)
    assert [finding.verdict for finding in findings] == verdicts
    for finding in findings:
        assert_helps(finding)


ALL = frozenset(range(3, 13))


@pytest.mark.parametrize(
    ("allowed", "component", "options"),
    [
        (Allowed(cluster=ALL, topics={"tidegate.producers": ALL}), "bridge", []),
        (Allowed(cluster=frozenset(), topics={}), "bridge", []),  # its streams are not there yet, and it may know that
        (
            Allowed(cluster=frozenset(), topics={"tidegate.producers": frozenset()}),
            "bridge",
            ["--role bridge"],  # which lets it read, too
        ),
        (
            Allowed(cluster=frozenset(), topics={"tidegate.producers": frozenset({4, 5, 8})}),
            "bridge",
            ["--allow read --stream tidegate.producers"],
        ),
        (Allowed(cluster=ALL, topics={}), None, []),
        (Allowed(cluster=frozenset(), topics={}), None, ["--allow describe --cluster"]),
    ],
)
def test_what_no_acl_allows_is_told_with_the_one_to_add(
    allowed: Allowed, component: str | None, options: list[str]
) -> None:
    reach = replace(cluster(leader=1, in_sync=(1, 2)), allowed=allowed, component=component, login=Login(username="x"))
    _, *about_access, _ = judge_core(reach)
    assert [finding.remedy.partition("acl add x ")[2].partition(" --core")[0] for finding in about_access] == options
    for finding in about_access:
        assert finding.verdict is (CheckResult.FAILED if component == "bridge" else CheckResult.WARNING)
        assert_helps(finding)


@pytest.mark.parametrize(("days", "is_enough"), [(1, False), (20, True), (None, True)])
def test_edges_are_cut_off_for_longer_than_apache_kafka_remembers_producers(days: int | None, is_enough: bool) -> None:
    expiration_ms = None if days is None else days * 24 * 3_600_000
    findings = judge_core(replace(cluster(leader=1, in_sync=(1, 2)), producer_expiration_ms=expiration_ms))
    assert [finding.verdict for finding in findings][2:] == ([] if is_enough else [CheckResult.WARNING])
    assert_helps(findings[-1])


def test_a_plan_of_settings_that_are_wrong_leaves_those_out() -> None:
    plan = make_plan("edge", {"listen": "nowhere", "uplink": "mqtt://127.0.0.1", "data_dir": "./x", "core": None})
    assert (dict(plan.listens), plan.core, plan.data_dir) == ({}, None, Path("x"))
    assert plan.mqtt == {"uplink": MqttUrl(HERE)}


@pytest.mark.parametrize(
    ("count", "words"),
    [(0, "0 B"), (999, "999 B"), (1536, "1.5 KiB"), (GIB, "1.0 GiB"), (2**50, "1.0 PiB")],
)
def test_sizes(count: int, words: str) -> None:
    assert size(count) == words
