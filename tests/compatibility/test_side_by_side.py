"""The previous release and this code get the same messages. Each destination, sink and client gets the same of both.

Times of arrival and random ids differ between any two installations, so they are masked. Every other difference fails,
unless `CORRECTED` lists it.
"""

import asyncio
import json
import re
import sqlite3
import subprocess
import time
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial

import pytest
from aiokafka import AIOKafkaConsumer
from paho.mqtt.client import MQTTv5
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from tests.alarms.receivers import answering_proxy, trusted_tls
from tests.compatibility.installation import HOSTS, PATIENCE_S, SERVICES, SITES, Installation
from tests.interop.default_clients import install_clients
from tests.support.apache_kafka import KafkaTools
from tests.support.commits import RELEASES, checkout_path
from tests.support.peers import require_peer
from tests.support.postgres import Postgres, query, row_count
from tests.support.processes import Process
from tests.support.waiting import wait_until
from tidegate_wire.sparkplug.codec import encode
from tidegate_wire.sparkplug.message import Metric

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.peer("npm"), pytest.mark.timeout(1800)]

RELEASE = RELEASES[-1]
LOGGED_S = int(time.time()) // 3600 * 3600 - 6 * 3600
"""When a logger began to buffer. Its three hours are over, however long the test runs."""

# What the changelog lists since 0.6.0. Empty these after the next release.
UNSENT = set()
"""The release sends these destinations nothing."""
CORRECTED = {*UNSENT}
ADDED = set()
"""The new keys of an alarm's record."""


def messages():
    """Yield the client id, topic and payload of what each site's devices publish."""
    for step in range(12):
        yield "logger", "tank/level", {"ts": LOGGED_S + step * 900, "metres": 1 + step / 4}
    for step, celsius in enumerate((-18.5, -18.25, -127, -18)):
        yield "freezer-1", "freezers/1", {"celsius": celsius, "door": "closed"}
        yield "zigbee2mqtt", "zigbee2mqtt/cellar", {"temperature": 12 + step, "linkquality": 87, "contact": True}
        yield "tasmota", "tele/plug/SENSOR", {"ENERGY": {"Total": 41.5 + step, "Power": 230}}
        yield "esphome", "hall/sensor/humidity/state", f"{40 + step}.5"
        yield "plc", "plant/7/data", {"items": [{"pt": "flow", "reading": step}, {"pt": "bar", "reading": 2.5}]}
        yield "meter", "meters/1", [{"bn": "urn:dev:1:", "n": "energy", "u": "kWh", "v": 100 + step}]
        for sensor in (58, 59):
            yield "rtl_433", "rtl_433/events", {"model": "Nexus-TH", "id": sensor, "temperature_C": sensor / 4}
    yield "hall", "notes", "Tür geöffnet"


MESSAGES = [(*rest, one if isinstance(one, str) else json.dumps(one)) for *rest, one in messages()]
SECOND_SOURCE = next(number for number, (*_, payload) in enumerate(MESSAGES) if '"id": 59' in payload)
"""In SQL, a topic's first source has plain field names only if a sink has stored it before the second one arrives."""
BINARY = (
    ("camera", "frames", bytes(range(256))),
    ("node", "spBv1.0/g/NBIRTH/n", encode([Metric("level", "Int16", 3, alias=1, unit="cm")])),
    ("node", "spBv1.0/g/NDATA/n", encode([Metric("level", "Int16", 4, alias=1)])),
)
ALARMING = (
    ("freezer-1", "freezers/1", '{"celsius": -3.5, "door": "open"}'),
    ("freezer-1", "freezers/1", '{"celsius": -19, "door": "closed"}'),
    ("zigbee2mqtt", "zigbee2mqtt/cellar", '{"temperature": 15, "linkquality": 87, "contact": false}'),
)
"""One site raises an alarm, clears it, and raises another."""
TEXT_COUNT = len(SITES) * len(MESSAGES) + len(ALARMING)
COUNT = TEXT_COUNT + len(BINARY)


def plain(value):
    """Return a value in JSON's types, with each number in one form, and without the keys in `ADDED`."""
    if isinstance(value, dict):
        return {key: plain(one) for key, one in value.items() if key not in ADDED}
    if isinstance(value, list | tuple):
        return [plain(one) for one in value]
    if isinstance(value, int | float | Decimal) and not isinstance(value, bool):
        return float(value)
    return value if isinstance(value, str | bool | None) else str(value)


def masked(value):
    """Return a value as text, without this run's times, durations and random ids. The logger's times stay."""

    def unless_logged(found, time_s):
        return found[0] if time_s < LOGGED_S + 4 * 3600 else "TIME"

    text = json.dumps(plain(value), sort_keys=True)
    iso = r"(\d{4}-\d\d-\d\d)[ T](\d\d:\d\d(?::\d\d)?)(\.\d+)?"
    text = re.sub(iso, lambda at: unless_logged(at, datetime.fromisoformat(f"{at[1]}T{at[2]}Z").timestamp()), text)
    text = re.sub(r"\b(\d{10})(\d{3})?(\.\d+)?\b", lambda at: unless_logged(at, int(at[1])), text)
    return re.sub(r"\b[0-9a-f]{12,32}\b|(?<=It lasted )[^,]+", "MASKED", text)


def publish(installation, site, sent):
    clients = {}
    for name, topic, payload in sent:
        if name not in clients:
            clients[name] = installation.sites[site].client(name, **{"protocol": MQTTv5} if name == "plc" else {})
        properties = Properties(PacketTypes.PUBLISH)
        properties.ContentType, properties.UserProperty = "application/json", ("line", "7")
        clients[name].say(topic, payload, properties=properties if name == "plc" else None)
    for client in clients.values():
        client.leave()
    installation.sites[site].wait_drained()


def text_clients(installation, commands):
    """These clients' programs print text, so they read before the binary payloads are published."""
    core = installation.core
    for name, command in commands.items():
        output = subprocess.check_output([*command, core, str(TEXT_COUNT), "events"], text=True, timeout=PATIENCE_S)
        yield name, output.splitlines()
    options = ["--topic=events", "--from-beginning", f"--max-messages={TEXT_COUNT}", "--property=print.key=true"]
    yield "Java", KafkaTools(core).run("kafka-console-consumer", *options).splitlines()
    kcat = [require_peer("kcat"), "-b", core, "-t", "events", "-Ceq", "-f", r"%p %o %k %T %h %s\n"]
    yield "kcat", subprocess.check_output(kcat, text=True, errors="backslashreplace", timeout=PATIENCE_S).splitlines()


async def with_aiokafka(core):
    async with AIOKafkaConsumer("events", bootstrap_servers=core, auto_offset_reset="earliest") as consumer:
        records = [await asyncio.wait_for(consumer.getone(), PATIENCE_S) for _ in range(COUNT)]
    return [(one.key, one.value, [name for name, _ in one.headers]) for one in records]


def released_programs(installation):
    """The release's own examples run unchanged on either library."""
    examples, folder = RELEASE.tree() / "examples", installation.directory
    (folder / "reports.properties").write_text(f"bootstrap.servers={installation.core}\n")
    yield "read_events.py", installation.python(examples / "python/read_events.py").splitlines()
    rows = [line.split() for line in installation.python(examples / "python/highest_temperatures.py").splitlines()]
    yield "highest_temperatures.py", [(*row[:2], row[-1]) for row in rows]
    yield "a frame's column sensor", [row[2:-1] for row in rows]
    command = [*installation.python_command, examples / "python/store_in_sqlite.py"]
    with Process(command, folder / "store.log") as program:
        wait_until(lambda: sum(map(int, re.findall(r"stored (\d+)", program.output()))) == COUNT, PATIENCE_S, "stored")
    with closing(sqlite3.connect(folder / "readings.db")) as database:
        yield "store_in_sqlite.py", database.execute("SELECT edge, device, payload FROM readings").fetchall()


def tables(installation):
    dsn = installation.dsn
    wait_until(lambda: row_count(dsn) == COUNT, PATIENCE_S, "PostgreSQL has all events")
    for name in ("readings", "readings_fields", "readings_current", "readings_periods", "readings_metrics"):
        yield name, query(dsn, f"SELECT * FROM {name}")
    yield "readings_last", query(dsn, "SELECT edge, stream, sequence, device, topic, payload FROM readings_last")
    hourly = "SELECT to_jsonb(h) - 'final' FROM readings_hourly h WHERE topic = 'tank/level' AND hour < %s"
    yield "readings_hourly", query(dsn, hourly, datetime.fromtimestamp(LOGGED_S + 7200, UTC))
    yield "rows with trouble", [row_count(dsn, f"readings_{name}") for name in ("gaps", "rejected", "problems")]


def alarms(installation, unsent):
    """Each message is awaited before the next reading, so that no two share a notification."""
    for number, message in enumerate(ALARMING, 1):
        publish(installation, "edge", [message])
        counts = dict.fromkeys({*SERVICES, "webhook", "mail"} - unsent, number)
        counts["PagerDuty"] = (number + 1) // 2  # a clear opens no incident
        for name, count in counts.items():
            arrived = partial(installation.messages_to, name)
            wait_until(arrived, PATIENCE_S, f"{name} is told", holds=lambda got, count=count: len(got) >= count)
    for name in (*SERVICES, "webhook", "mail"):
        yield name, installation.messages_to(name)

    def has_only_the_open_alarm():
        return [one["labels"]["alertname"] for one in installation.alerts()] == ["door open"]

    wait_until(has_only_the_open_alarm, PATIENCE_S, "Alertmanager has only the open alarm")
    yield "Alertmanager", [(one["labels"], one["annotations"]) for one in installation.alerts()]


def observe(installation, commands, unsent):
    """Yield the name of each destination, sink and client, and the list of what it has got."""
    local = installation.sites["edge"].client("display").listen("freezers/#")
    for site in SITES:
        publish(installation, site, MESSAGES[:SECOND_SOURCE])
    wait_until(lambda: row_count(installation.dsn) == len(SITES) * SECOND_SOURCE, PATIENCE_S, "SQL has one source")
    for site in SITES:
        publish(installation, site, MESSAGES[SECOND_SOURCE:])
    yield "a subscriber at the site", [local.hear() for _ in range(4)]
    yield from alarms(installation, unsent)
    yield from text_clients(installation, commands)
    publish(installation, "mill", BINARY)
    yield "aiokafka", asyncio.run(with_aiokafka(installation.core))
    yield from released_programs(installation)
    yield from tables(installation)
    rows = installation.archive().to_pylist()
    yield "Parquet's column sensor", [value.pop("sensor") for row in rows for value in row["values"] or ()]
    yield "Parquet", rows
    yield "S3", installation.archive_in_s3().to_pylist()
    wait_until(lambda: len(installation.republished) >= COUNT, PATIENCE_S, "the MQTT sink has sent all")
    yield "MQTT sink", [(one.topic, one.payload, one.properties.json()) for one in installation.republished]
    valve = [*installation.python_command, RELEASE.tree() / "examples/commands/valve.py", "127.0.0.1"]
    with Process([*valve, str(installation.sites["mill"].port())], installation.directory / "valve.log"):
        yield "a command", [installation.tidegate("command", "send", "mill", "valve-4", "close", "--answer")]


def test_everybody_gets_the_same_from_both_versions(tmp_path, monkeypatch):
    commands = install_clients(tmp_path)
    tls = trusted_tls(tmp_path / "ca", monkeypatch, sorted(HOSTS.values()))
    seen = {}
    with ExitStack() as stack:
        postgres, installations = stack.enter_context(Postgres()), {}
        for name, source in (("released", RELEASE.python_path()), ("today", checkout_path())):
            (tmp_path / name).mkdir()
            with monkeypatch.context() as only_here:  # only the alarm services go through the proxies
                proxy = stack.enter_context(answering_proxy(tls, only_here))
            installation = Installation(tmp_path / name, source, postgres.new_database(), proxy)
            installations[name] = stack.enter_context(installation)
            installation.start()
        for name, installation in installations.items():
            observed = observe(installation, commands, UNSENT if name == "released" else set())
            seen[name] = {where: sorted(map(masked, got)) for where, got in observed}
            (tmp_path / f"{name}.json").write_text(json.dumps(seen[name], indent=1))
    assert [where for where, got in seen["today"].items() if not got] == []
    assert {where for where, got in seen["released"].items() if got != seen["today"][where]} == CORRECTED
