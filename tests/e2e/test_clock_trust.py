"""When an edge's clock and its bridge's disagree, readings get the right time, whichever of the two is wrong."""

import time

import pytest

from tests.support.clock import JumpingClock
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.peer("faketime"), pytest.mark.timeout(300)]

DAY_S = 86_400


@pytest.mark.parametrize(
    ("wrong", "errors_s"),
    [(("core", "bridge"), [DAY_S]), (("edge",), [-400 * DAY_S]), (("edge",), [0, -3_600])],
    ids=["a fast server", "a first boot in the past", "a later boot in the past"],
)
def test_a_reading_has_the_time_at_which_it_was_published(tmp_path, wrong, errors_s):
    clock, began_ms = JumpingClock(tmp_path / "clock"), 1000 * time.time()
    with Gateway(tmp_path) as gateway:
        gateway.environments |= dict.fromkeys(wrong, clock.env)
        clock.jump(errors_s[0])
        gateway.start("core", "bridge")
        for count, error_s in enumerate(errors_s, 1):
            clock.jump(error_s)
            gateway.start("edge")
            with Device(gateway.ports["edge"], "pump") as device:
                device.connect()
                device.publish_acknowledged([b"%d" % count])
            wait_until(lambda count=count: len(gateway.read("events")) == count, 60, "the reading arrives")
            gateway.stop("edge")
        times_ms = [event.event_time_ms for event in gateway.read("events")]
    assert all(began_ms - 10_000 < time_ms < 1000 * time.time() + 10_000 for time_ms in times_ms), times_ms
