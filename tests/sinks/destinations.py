"""Each kind of sink with a real destination, whose calls of I/O fail as its `plan` says."""

import errno
import fcntl
import io
import itertools
import os
import threading
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace

import botocore.session
import psycopg
import pyarrow.fs
import pyarrow.parquet as pq
import pytest
from paho.mqtt.publish import single

from tests.sinks import proxies
from tests.sinks.mqtt_rig import broker, subscriber
from tests.sinks.proxies import Plan, proxy
from tests.sinks.rig import DEADLINE_S, minio
from tests.support.ports import free_ports
from tests.support.postgres import Postgres
from tests.support.waiting import wait_until
from tidegate_sinks.mqtt.settings import MqttSettings
from tidegate_sinks.mqtt.target import MqttTarget
from tidegate_sinks.parquet.settings import ParquetSettings
from tidegate_sinks.parquet.target import ParquetTarget
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.writing.target import PostgresTarget

CORE = ["127.0.0.1:1"]
DISK_FAULTS = ["ENOSPC", "EIO", "EIO after success"]

_RUNS = itertools.count()


class Destination:
    """`link` has the `plan`. Each subclass has `target()`, and `stored()`, which returns the stored payloads."""

    keeps_offsets = True
    drops_resent_events = False
    is_slow_to_open = False

    def __init__(self, link):
        self.link, self.run = link, ""

    def empty(self):
        """Give the next targets an empty place."""
        self.run = f"run{next(_RUNS)}"


def _payloads(contents):
    files = (pq.ParquetFile(io.BytesIO(content)) for content in contents)
    return [payload for file in files for payload in file.read(["payload"], use_threads=False)[0].to_pylist()]


class Files(Destination):
    """Parquet files in a folder. The sink reaches the disk from other threads than the test's."""

    def __init__(self, directory):
        super().__init__(SimpleNamespace(plan=Plan()))
        self._directory = directory

    def target(self):
        return ParquetTarget(ParquetSettings(core=CORE, to=str(self._directory / self.run)))

    def stored(self):
        return _payloads(file.read_bytes() for file in (self._directory / self.run).rglob("*.parquet"))

    def call(self, function, *arguments, **options):
        is_sink = threading.current_thread() is not threading.main_thread()
        if not (fault := self.link.plan.fault_for(is_possible=is_sink)):
            return function(*arguments, **options)
        if fault.endswith("after success") and function.__name__ != "open":
            function(*arguments, **options)
        elif function.__name__ == "write":
            function(arguments[0][: len(arguments[0]) // 2])
        code = getattr(errno, fault.split()[0])
        raise OSError(code, os.strerror(code))

    def open(self, real_open, *arguments, **options):
        file = self.call(real_open, *arguments, **options)
        for name in ("read", "write"):
            setattr(file, name, partial(self.call, getattr(file, name)))
        return file


@contextmanager
def files(directory):
    destination = Files(directory)
    with pytest.MonkeyPatch.context() as patch:
        for name in ("open", "stat", "mkdir", "replace", "unlink", "fsync"):
            patch.setattr(os, name, partial(destination.call, getattr(os, name)))
        patch.setattr(fcntl, "flock", partial(destination.call, fcntl.flock))
        patch.setattr(io, "open", partial(destination.open, io.open))
        yield destination


class Objects(Destination):
    """Parquet files in MinIO."""

    def __init__(self, link, bucket, secret):
        super().__init__(link)
        self._bucket = bucket
        self._login = {"s3_access_key": "tidegate", "s3_secret_key_file": secret, "s3_region": "us-east-1"}

    def target(self):
        endpoint = f"http://127.0.0.1:{self.link.port}"
        settings = ParquetSettings(core=CORE, to=f"s3://sensors/{self.run}", s3_endpoint=endpoint, **self._login)
        return ParquetTarget(settings)

    def stored(self):
        while self.link.late:
            self.link.late.pop()()
        found = self._bucket.get_file_info(pyarrow.fs.FileSelector(f"sensors/{self.run}/events", recursive=True))
        return _payloads(self._bucket.open_input_stream(file.path).read() for file in found if file.is_file)


@contextmanager
def objects(directory):
    ports = free_ports(2)
    (directory / "secret").write_text("correct-horse")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        session = botocore.session.get_session()
        patch.setattr(botocore.session, "get_session", lambda: session)  # each new one loads its models again
        with minio(directory, *ports) as bucket, proxy(proxies.S3, ports[0]) as link:
            bucket.create_dir("sensors")
            yield Objects(link, bucket, directory / "secret")


class Table(Destination):
    """A table in PostgreSQL. The payloads are JSON objects with one number, `n`."""

    drops_resent_events = True
    is_slow_to_open = True

    def __init__(self, link, dsn, connection):
        super().__init__(link)
        self._dsn, self._connection = dsn, connection

    def target(self):
        return PostgresTarget(PostgresSettings(core=CORE, dsn=self._dsn))

    def empty(self):
        """Keep the tables, because creating them is slow."""
        names = ("", "_last", "_offsets", "_values", "_hours")
        if self.has_tables():
            self._connection.execute("; ".join(f"DELETE FROM readings{name}" for name in names))

    def has_tables(self):
        return self._rows("SELECT to_regclass('readings')") != [(None,)]

    def drop(self):
        self._connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")

    def stored(self):
        """Also check that the other tables agree with the events."""
        rows = self._rows("SELECT payload, json -> 'n', id FROM readings ORDER BY sequence")
        numbers = [number for _, number, _ in rows]
        assert self._rows("SELECT id FROM readings_rejected") == []
        assert self._rows("SELECT id FROM readings_last") == [(rows[-1][2],)]
        assert self._rows("SELECT count, sum FROM readings_hourly") == [(len(numbers), sum(numbers))]
        return [payload for payload, _, _ in rows]

    def _rows(self, statement):
        return self._connection.execute(statement).fetchall()


@contextmanager
def table(_directory):
    with Postgres("--fsync=off") as server, proxy(proxies.Postgres, server.port) as link:  # this server never crashes
        dsn, options = server.new_database(), "?sslmode=disable&gssencmode=disable&connect_timeout=2"
        with psycopg.connect(dsn, autocommit=True) as connection:
            yield Table(link, dsn.replace(f":{server.port}/", f":{link.port}/") + options, connection)


class Subscription(Destination):
    """The messages that a subscriber of mosquitto gets."""

    keeps_offsets = False

    def __init__(self, link, messages):
        super().__init__(link)
        self._messages = messages

    def target(self):
        return MqttTarget(MqttSettings(core=CORE, broker=f"mqtt://127.0.0.1:{self.link.port}", topic_prefix=self.run))

    def stored(self):
        messages = self._messages
        single(self.run, qos=1, hostname="127.0.0.1", port=self.link.target_port)
        wait_until(lambda: any(one.topic == self.run for one in messages[:]), DEADLINE_S, "all messages have arrived")
        arrived = [one for one in messages if one.topic.startswith(f"{self.run}/")]
        assert all(hasattr(one.properties, "UserProperty") for one in arrived), "the sink fell back to MQTT 3.1.1"
        messages.clear()
        return [one.payload for one in arrived]


@contextmanager
def subscription(directory):
    with (
        broker(directory, "set_tcp_nodelay true") as port,
        subscriber(port) as messages,
        proxy(proxies.Mqtt, port) as link,
    ):
        yield Subscription(link, messages)
