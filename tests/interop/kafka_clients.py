"""What the tests of other projects' Kafka clients share."""

import gc
import subprocess
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.forking.client import COMMAND
from tests.support.ports import free_port
from tests.support.processes import TidegatePart
from tidegate_runtime.tls.identity import TlsIdentity

TIMEOUT_S = 60.0


def start_core(directory: Path, name: str = "core") -> tuple[TidegatePart, str]:
    arguments = [
        "core",
        "--node-id",
        "1",
        "--listen",
        f"127.0.0.1:{free_port()}",
        "--data-dir",
        str(directory / "data"),
    ]
    core = TidegatePart(arguments, directory, name=name)
    return core, core.wait_ready()["listen"]


@pytest.fixture(autouse=True, scope="module")
def what_clients_left_open() -> Iterator[None]:
    """Collected here, so that no later test is blamed for it."""
    yield
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        gc.collect()


def client_options(identity: TlsIdentity) -> dict[str, Any]:
    return {
        "security.protocol": "ssl",
        "ssl.certificate.location": str(identity.certificate),
        "ssl.key.location": str(identity.key),
        "ssl.ca.location": str(identity.authorities),
    }


def tidegate(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [*COMMAND, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=TIMEOUT_S)
