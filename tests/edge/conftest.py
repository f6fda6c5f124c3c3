"""Fixtures of the edge's tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.peers import require_peer
from tests.support.processes import mosquitto_broker


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[int]:
    directory = tmp_path / "broker"
    directory.mkdir()
    with mosquitto_broker(require_peer("mosquitto"), directory) as port:
        yield port
