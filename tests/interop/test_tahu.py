"""Tidegate reads the Sparkplug B payloads that Eclipse Tahu writes, and Tahu reads Tidegate's."""

import subprocess
from pathlib import Path

import pytest

from tests.support.apache_kafka import BRIEF, maven_jars
from tests.support.peers import require_peer
from tidegate_wire.sparkplug.codec import decode, encode, read_definitions, read_seq
from tidegate_wire.sparkplug.message import Context, Metric
from tidegate_wire.sparkplug.topics import SparkplugTopic

FOLDER = Path(__file__).with_name("tahu")
TIME_MS = 1_700_000_000_000
SCALARS = {
    "Int8": -128, "Int16": -12, "Int32": -(2**31), "Int64": -5_000_000_000, "UInt8": 255, "UInt16": 65_535,
    "UInt32": 2**32 - 1, "UInt64": 2**64 - 1, "Float": 21.3, "Double": -0.1, "Text": "text",
}  # fmt: skip
VALUES = SCALARS | {
    "Boolean": True, "String": "Köln", "DateTime": TIME_MS, "UUID": "a-b", "Bytes": b"\0\xff",
    "Int8Array": [-23, 123], "Int16Array": [-30_000, 30_000], "Int32Array": [-1, 315_338_746],
    "Int64Array": [-4_270_929_666_821_191_986], "UInt8Array": [23, 250], "UInt16Array": [30, 52_360],
    "UInt32Array": [52, 3_293_969_225], "UInt64Array": [16_444_743_074_749_521_625], "FloatArray": [1.23, 89.341],
    "DoubleArray": [12.354213], "BooleanArray": [bit == "1" for bit in "0011010011"],
    "StringArray": ["ABC", "", "hello"], "DateTimeArray": [TIME_MS], "DataSet": [{"part": "a", "offset": -3}],
}  # fmt: skip


@pytest.mark.peer("java")
@pytest.mark.timeout(900)  # Maven may have to download Tahu first
def test_tidegate_and_tahu_read_each_others_payloads():
    ours = encode([Metric(name, name, value) for name, value in SCALARS.items()], time_ms=TIME_MS, seq=0)
    jars = maven_jars(FOLDER / "pom.xml", "tahu")
    command = [require_peer("java"), *BRIEF, "-cp", f"{jars}/*", str(FOLDER / "Tahu.java"), ours.hex()]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    lines = [line.split() for line in result.stdout.splitlines() if line]
    assert [line[1:] for line in lines if line[0] == "metric"] == [[n, n, str(v)] for n, v in SCALARS.items()]

    payloads = {line[1]: bytes.fromhex(line[2]) for line in lines if line[0] == "payload"}
    assert payloads.keys() == {"birth", "data", "GZIP", "DEFLATE"}
    context = Context(read_definitions(payloads["birth"]))
    for name, payload in payloads.items():
        message = decode(SparkplugTopic("g", "NBIRTH" if name == "birth" else "NDATA", "n"), payload, context)
        assert message.values == VALUES | {"motor/rpm": -900, "null": None}, name
        assert all(metric.type == metric.name for metric in message.metrics if metric.name in VALUES)
        assert (message.time_ms, message.seq, read_seq(payload)) == (TIME_MS, name != "birth", name != "birth")
        old = message.metrics[-1]
        assert (old.name, old.value, old.is_historical, old.time_ms, old.unit) == ("old", -1, True, 5, "bar")
        assert old.properties == ({"engUnit": "bar", "engLow": -40} if name == "birth" else {})
