"""Helpers for the sinks' tests: a core, sink processes, and events that are hard to store."""

import re
import subprocess
from contextlib import contextmanager, suppress

import pyarrow.fs
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from tests.sdk.streams import Core
from tests.support.forking.client import COMMAND
from tests.support.markdown import manual
from tests.support.pages import get
from tests.support.peers import require_peer
from tests.support.processes import Process, TidegatePart
from tests.support.waiting import wait_until
from tidegate import Event, StreamPartition
from tidegate_devtools.local import topology
from tidegate_sinks.target import Batch, Source, TargetUnavailableError

DEADLINE_S = 90
SOURCES = {"events": Source("events", "cluster", "stream")}
PARTITION = StreamPartition("events", 0)

STORABLE_JSON = [
    b'{"a": 1}',
    b"21.5",
    b'"\\\\u0000"',
    b'{"big": 1e400}',
    b'"\\"3e12345678"',
    b'{"\'); DROP TABLE readings; --": 1}',
]
NOT_JSON = [b"", b"NaN", b'{"a": Infinity}', b'"\\ud800"', b"\x00\xff\xfe", b"\\.\n", b"[" * 100_000 + b"]" * 100_000]
NOT_JSONB = [b'{"a": "\\u0000"}', b"1e999999", b"[%b1]" % (b"1e131000,1E-016000," * 8)]
"""Valid JSON that PostgreSQL's jsonb can't hold."""

PAYLOADS = [*STORABLE_JSON, *NOT_JSON, *NOT_JSONB]
NAMES = ["'); DROP TABLE readings; --", "a\0b", "%s $1 {events}", "Küche\n\t\\", "+/#", "", "x" * 20_000]
TIMES_MS = [0, -1, 253_402_300_799_000, 2**63 - 1, -(2**63)]


def event(offset, payload=b"1", *, device="d", topic="t", time_ms=1_700_000_000_000, sequence=None):
    headers = [
        ("edge", b"plant-7"),
        ("topic", topic.encode()),
        ("sequence", str(sequence or offset + 1).encode()),
        ("received", str(1_700_000_000_000 + offset).encode()),
    ]
    return Event(
        stream="events",
        partition=0,
        offset=offset,
        device=device,
        event_time_ms=time_ms,
        payload=payload,
        headers=headers,
    )


def hostile_events():
    fields = [{"payload": payload} for payload in PAYLOADS]
    fields += [{"device": name, "topic": name} for name in NAMES]
    fields += [{"time_ms": time_ms} for time_ms in TIMES_MS]
    fields += [{"sequence": 10**19 - 1}]
    return [event(offset, **one) for offset, one in enumerate(fields)]


def batch_of(events):
    return Batch(events=events, sources=SOURCES, next_offsets={PARTITION: events[-1].offset + 1})


async def patiently(call, *arguments, attempts=100):
    """Repeat a call to a target as the runner does, without its pauses."""
    for _ in range(attempts - 1):
        with suppress(TargetUnavailableError):
            return await call(*arguments)
    return await call(*arguments)


@contextmanager
def running_core(directory, listen="127.0.0.1:0"):
    arguments = topology.core_node(1, listen, directory / "data")
    arguments += ["--group-initial-delay-ms", "0", "--group-session-timeout-ms-min", "1000"]
    with TidegatePart(arguments, directory) as part:
        yield Core(part.wait_ready()["listen"])


def create_stream(core, name):
    """Create a stream of one partition, and return the core."""
    admin = AdminClient({"bootstrap.servers": core.address})
    admin.create_topics([NewTopic(name, 1, 1)])[name].result(DEADLINE_S)
    return core


def sink(kind, core, stream, directory, *options, name="sink"):
    """A sink process whose partitions are reassigned soon after it is killed."""
    arguments = ["sink", kind, "--core", core.address, "--stream", stream, "--session-timeout-ms", "3000", *options]
    return TidegatePart(list(map(str, arguments)), directory, name=name)


def tidegate(*arguments):
    command = [*COMMAND, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=DEADLINE_S)


def copy_to_end(kind, core, stream, *options):
    done = tidegate("sink", kind, "--core", core.address, "--stream", stream, "--until-end", *options)
    assert done.returncode == 0, done.stderr
    return done


@contextmanager
def minio(directory, port, console_port):
    command = [require_peer("minio"), "server", "--quiet", "--address", f"127.0.0.1:{port}"]
    command += ["--console-address", f"127.0.0.1:{console_port}", "--certs-dir", str(directory / "certs")]
    environment = {"MINIO_ROOT_USER": "tidegate", "MINIO_ROOT_PASSWORD": "correct-horse"}
    environment |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}

    def is_ready():
        try:
            get(f"http://127.0.0.1:{port}/minio/health/cluster", timeout_s=5)
        except OSError:
            return False
        return True

    with Process([*command, str(directory / "minio")], directory / "minio.log", environment):
        wait_until(is_ready, DEADLINE_S, "MinIO is ready")
        yield pyarrow.fs.S3FileSystem(
            endpoint_override=f"http://127.0.0.1:{port}",
            region="us-east-1",
            access_key="tidegate",
            secret_key="correct-horse",
            allow_bucket_creation=True,
        )


def page(name, addresses, *headings):
    """A page of the manual, or these sections of it, with the test's addresses in place of the printed ones."""
    text = manual(name, *headings)
    return re.sub("|".join(map(re.escape, addresses)), lambda match: addresses[match[0]], text)


def produce_reading(core, payload, time_ms):
    """Add a reading of the boiler that the pages show to the stream `events`."""
    with suppress(KafkaException):  # the stream exists
        create_stream(core, "events")
    headers = {"edge": "plant-7", "topic": "sensors/boiler", "sequence": str(time_ms), "received": str(time_ms)}
    producer = core.producer()
    producer.produce("events", payload, "boiler", timestamp=time_ms, headers=headers)
    assert producer.flush(DEADLINE_S) == 0
