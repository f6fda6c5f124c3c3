"""Consumers that run in environments of their own. Each program's arguments are CORE COUNT STREAM..."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.peers import require_peer

KAFKAJS = "kafkajs@2.2.4"
PACKAGES = ("kafka-python==3.0.13", "faststream[kafka]==0.7.8", "aiokafka==0.14.0", "fast-depends==3.0.11")
PACKAGES += ("anyio==4.16.0", "pydantic==2.14.4")
PROGRAMS = Path(__file__).parent


def install_clients(folder):
    """Install the clients into a folder, and return the command of each."""
    uv, python = [sys.executable, "-m", "uv"], folder / "venv/bin/python"
    # FastStream needs another version of aiokafka than CI's constraints allow.
    env = {name: value for name, value in os.environ.items() if name != "UV_CONSTRAINT"}
    for command in (
        [require_peer("npm"), "install", "--ignore-scripts", "--no-audit", "--fetch-retries=5", "--prefix=.", KAFKAJS],
        [*uv, "venv", "--python", sys.executable, "venv"],
        [*uv, "pip", "install", "--python", python, *PACKAGES],
    ):
        done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=folder, env=env)
        if done.returncode:
            pytest.skip(f"the clients can't be installed: {done.stderr[-500:]}")
    assert not [one for one in folder.glob("venv/lib/*/site-packages/*") if one.name.startswith(("zst", "cramjam"))]
    node = ["env", f"NODE_PATH={folder / 'node_modules'}", require_peer("node")]
    return {
        "KafkaJS": [*node, PROGRAMS / "with_kafkajs.js"],
        "kafka-python": [python, "-I", PROGRAMS / "with_kafka_python.py"],
        "FastStream": [python, "-I", PROGRAMS / "with_faststream.py"],
    }
