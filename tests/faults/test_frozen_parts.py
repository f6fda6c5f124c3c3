"""Tests a component that is frozen for ten seconds with SIGSTOP, like a stalled disk or a paused virtual machine."""

import signal
import time
from pathlib import Path

import pytest

from tests.support.gateway import DEFAULT_STREAM, Gateway
from tests.support.waiting import wait_until

FROZEN_S = 10.0


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["bridge", "core"])
def test_a_part_that_freezes_for_ten_seconds_makes_nothing_lost_or_doubled(tmp_path: Path, victim: str) -> None:
    """The edge gives its connection up meanwhile, and the bridge its requests, so that all is sent twice."""
    options: dict[str, list[str]] = {
        "edge": ["--keepalive-s", "2", "--reconnect-delay-s-max", "0.5"],
        "bridge": ["--request-timeout-ms", "2000", "--retry-ms", "3000"],
    }
    with Gateway(tmp_path, options=options) as gateway:
        gateway.start("core", "bridge", "edge")
        fleet = gateway.start_fleet(devices=10, rate_hz=50.0)
        wait_until(lambda: gateway.read(DEFAULT_STREAM) != [], 20, "events reach the core")
        gateway.part(victim).send_signal(signal.SIGSTOP)
        time.sleep(FROZEN_S)
        gateway.end_fleet(fleet)  # the edge takes events all the while
        assert gateway.site.backlog() > 0
        gateway.part(victim).send_signal(signal.SIGCONT)
        gateway.assert_holds()
