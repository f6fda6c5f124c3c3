"""Tests core nodes with TLS, as real processes: third-party clients, a leader's failure, renewed certificates, and
clients without a certificate from the CA.
"""

import contextlib
import socket
import ssl
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from tests.cli.commands.tidegate import in_process
from tests.interop.kafka_clients import TIMEOUT_S, client_options, tidegate
from tests.support.certificates import Authority, tls_options
from tests.support.cluster import Cluster
from tests.support.peers import require_peer
from tests.support.screenshots import screenshot_after
from tests.support.waiting import wait_until
from tidegate_runtime.address import Address
from tidegate_runtime.tls.identity import TlsIdentity

COUNT = 900
KILL_AT = 300
API_VERSIONS = b"\0\0\0\x0a" + b"\0\x12" + b"\0\0" + b"\0\0\0\x07" + b"\xff\xff"


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "pki")


@pytest.fixture
def cluster(tmp_path: Path, authority: Authority) -> Iterator[Cluster]:
    """Three nodes, each with a certificate of its own."""
    with Cluster(tmp_path) as cluster:
        for node, plan in cluster.plans.items():
            plan.options = tls_options(authority.identity(f"node-{node}"))
        cluster.start()
        yield cluster
        cluster.stop(*cluster.running())


def create_topic(core: str, identity: TlsIdentity, name: str) -> None:
    admin = AdminClient({"bootstrap.servers": core} | client_options(identity))

    def is_made() -> bool:
        try:
            admin.create_topics([NewTopic(name, 1, 3)])[name].result(15)
        except KafkaException as error:
            return bool(error.args[0].name() == "TOPIC_ALREADY_EXISTS")
        return True

    wait_until(is_made, TIMEOUT_S, f"topic {name} is made")


def test_a_leader_dies_while_clients_write_in_tls(cluster: Cluster, authority: Authority) -> None:
    identity = authority.identity("writer")
    create_topic(cluster.bootstrap, identity, "events")
    producer = Producer(
        {"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "linger.ms": 1} | client_options(identity)
    )
    leader = -1

    def is_led() -> bool:
        nonlocal leader
        partitions = producer.list_topics("events", timeout=TIMEOUT_S).topics["events"].partitions
        leader = partitions[0].leader if partitions else -1
        return leader > 0

    wait_until(is_led, TIMEOUT_S, "the partition has a leader")
    values = [f"value-{number}".encode() for number in range(COUNT)]
    for number, value in enumerate(values):
        if number == KILL_AT:
            cluster.kill(leader)
        producer.produce("events", value)
        producer.poll(0)
        time.sleep(0.002)
    assert producer.flush(TIMEOUT_S) == 0
    command = [require_peer("kcat"), "-b", cluster.bootstrap, "-C", "-t", "events", "-o", "beginning", "-e", "-q"]
    for name, value_of in client_options(identity).items():
        command += ["-X", f"{name}={value_of}"]
    read = subprocess.run(command, capture_output=True, check=True, timeout=TIMEOUT_S)
    assert read.stdout.split() == values
    cluster.start(leader)


@contextlib.contextmanager
def connected(address: Address, context: ssl.SSLContext | None) -> Iterator[socket.socket]:
    with socket.create_connection((address.host, address.port), timeout=TIMEOUT_S) as plain:
        if context is None:
            yield plain
        else:
            with context.wrap_socket(plain, server_hostname=address.host) as secured:
                yield secured


def is_answered(connection: socket.socket) -> bool:
    """Whether a request is answered; False if the node closes the connection, for whatever reason it gives."""
    try:
        connection.sendall(API_VERSIONS)
        with connection.makefile("rb") as stream:
            answer = stream.read(int.from_bytes(stream.read(4)))
        return answer[:4] == b"\0\0\0\x07"
    except OSError:
        return False


def test_who_has_no_certificate_of_the_authority_is_refused_in_one_line(
    cluster: Cluster, authority: Authority, tmp_path: Path
) -> None:
    address, identity = cluster.plans[1].address, authority.identity("reader")
    other = Authority(tmp_path / "other").identity("reader")
    stranger = TlsIdentity(other.certificate, other.key, authority.certificate).client_context()
    expired = authority.identity("late", age_days=31).client_context()
    nobody = ssl.create_default_context(cafile=authority.certificate)
    with connected(address, identity.client_context()) as honest:
        assert is_answered(honest)
        for context, reason in (
            (None, "it does not speak TLS"),
            (nobody, "it presented no certificate"),
            (stranger, "its certificate is not signed by a CA in tls_authorities"),
            (expired, "its certificate is not accepted: certificate has expired"),
        ):
            with connected(address, context) as refused:
                assert not is_answered(refused)
            wait_until(lambda reason=reason: reason in cluster.output(1), TIMEOUT_S, reason)
            lines = [line for line in cluster.output(1).splitlines() if reason in line]
            assert len(lines) == 1, reason
            assert "connection_refused" in lines[0]
        assert is_answered(honest)


def test_each_command_that_reads_does_so_in_tls(cluster: Cluster, authority: Authority, tmp_path: Path) -> None:
    identity = authority.identity("reader")
    core, picture = ["--core", cluster.bootstrap], tmp_path / "monitor.svg"
    create_topic(cluster.bootstrap, identity, "events")
    producer = Producer({"bootstrap.servers": cluster.bootstrap} | client_options(identity))
    producer.produce("events", "a value")
    assert producer.flush(TIMEOUT_S) == 0
    (tmp_path / "ledger.jsonl").touch()
    for arguments, shown in (
        (["tail", "events", "--from", "earliest", "--count", "1"], "a value"),
        (["verify", "--ledger", str(tmp_path / "ledger.jsonl")], "published"),
        (["server", "quorum", "describe"], "leads"),
    ):
        done = tidegate(*arguments, *core, *tls_options(identity))
        assert done.returncode == 0, done.stderr
        assert shown in done.stdout
    screenshot = ["tui", "--screenshot", str(picture), "--seconds", "0.5", "--screen", "streams"]
    with screenshot_after("● ok"):  # the state in a stream's row
        result = in_process(*screenshot, *core, *tls_options(identity))
    assert result.exit_code == 0, result.stderr
    assert "events" in picture.read_text(encoding="utf-8")
    refused = tidegate("server", "quorum", "describe", *core, "--timeout", "3")
    assert refused.returncode == 3
    half = tidegate("server", "quorum", "describe", *core, "--tls-key", str(identity.key))
    assert half.returncode == 2
    assert "tls_certificate, tls_key and tls_authorities go together" in half.stderr


def test_a_renewed_certificate_is_shown_without_a_restart(cluster: Cluster, authority: Authority) -> None:
    address, context = cluster.plans[1].address, authority.identity("reader").client_context()

    def shown() -> bytes | None:
        with connected(address, context) as connection:
            assert is_answered(connection)
            assert isinstance(connection, ssl.SSLSocket)
            return connection.getpeercert(binary_form=True)

    before = shown()
    renewed = authority.identity("renewed")
    for path, new in (("node-1.key", renewed.key), ("node-1.crt", renewed.certificate)):
        new.replace(authority.directory / path)
    assert shown() not in {None, before}
    cluster.kill(2)
    cluster.start(2)  # is ready only when the others, node 1 with its new certificate, take it back
