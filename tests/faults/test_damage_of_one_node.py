"""Tests a single-node core, as a process, whose disk corrupts data or refuses writes."""

import json
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest
from confluent_kafka import Producer

from tests.cli.commands.ledgers import write_ledger
from tests.cli.commands.tidegate import tidegate
from tests.faults.damage import flip
from tests.sdk.streams import Core
from tests.support.ports import free_port
from tests.support.processes import TidegatePart


@pytest.mark.parametrize(("end", "hit"), [("kill", 9), ("terminate", 4)])
def test_a_flipped_bit_costs_one_batch_and_is_named_everywhere(tmp_path, end, hit):
    core, data = Core(f"127.0.0.1:{free_port()}"), tmp_path / "data"
    arguments = ["core", "--listen", core.address, "--data-dir", str(data), "--metrics-listen", "127.0.0.1:0"]
    ledger = write_ledger(tmp_path / "ledger.jsonl", [("a", number) for number in range(10)])
    offsets = []

    def write(number):
        payload = json.dumps({"device": "a", "sequence": number})
        producer.produce(stream, payload, on_delivery=lambda error, message: offsets.append(error or message.offset()))
        assert producer.flush(60) == 0

    with TidegatePart(arguments, tmp_path, name="before") as part:
        part.wait_ready()
        stream = core.new_stream(partitions=1)
        producer = Producer({"bootstrap.servers": core.address, "enable.idempotence": True, "log_level": 0})
        for number in range(10):
            write(number)
        getattr(part, end)()
    flip(data / f"{stream}-0", b'"sequence": %d}' % hit)
    flip(data / "__cluster_metadata-0", stream.encode())
    with TidegatePart(arguments, tmp_path, name="after") as part:
        metrics = part.wait_ready()["metrics"]
        named = f"{stream}[0] on node 1: damage destroyed 1 record, offsets {hit} to {hit}"
        verified = tidegate("verify", "--core", core.address, "--ledger", str(ledger), "--stream", stream)
        assert "error: 1 lost, 0 duplicated, 0 out of order" in verified.stderr
        assert named in verified.stdout
        examined = tidegate("doctor", "--core", core.address, "--json")
        assert (examined.returncode, named in examined.stdout) == (5, True)
        with urlopen(f"http://{metrics}/metrics", timeout=30) as answer:
            (line,) = (line for line in answer if b"lost_records" in line and stream.encode() in line)
        assert float(line.split()[-1]) == 1
        assert "damage_set_aside" in part.output()
        write(10)
        assert offsets == list(range(11))
        for path in data.glob("*/*.damaged"):
            path.unlink()
        assert "damage" not in tidegate("doctor", "--core", core.address).stdout


def test_a_read_only_disk_is_named_with_its_remedy(tmp_path):
    mounted = [
        "unshare",
        "--map-root-user",
        "--mount",
        "sh",
        "-c",
        'mount -t tmpfs -o ro none "$0" && exec "$@"',
        tmp_path,
    ]
    if subprocess.run([*mounted, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs a mount namespace")
    core = [Path(sys.executable).with_name("tidegate"), "core", "--listen", "127.0.0.1:0", "--data-dir", tmp_path]
    result = subprocess.run([*mounted, *core], capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 2
    assert "Read-only file system" in result.stderr
    assert "mount it writable" in result.stderr
