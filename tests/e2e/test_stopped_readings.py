"""`status` reports a site that is online, and stores no readings (ADR 0080)."""

import pytest

from tests.support.gateway import Gateway
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(300)]


def test_a_forward_setting_that_matches_no_device_is_reported_until_it_is_corrected(tmp_path):
    def findings():
        return [one["text"] for one in gateway.status()["attention"] if one["kind"] == "no readings"]

    def restart_with(topic_filter):
        site.edge.terminate()
        (gateway.directory / "mill.toml").write_text(f'forward = ["{topic_filter}"]')
        site.start()
        site.deliver(3, "sensors/pump")

    with Gateway(tmp_path) as gateway:
        gateway.start("core", "bridge")
        site = gateway.launch_site("mill")
        site.deliver(3, "sensor/pump")
        restart_with("sensor/#")
        wait_until(lambda: site.report().readings_trouble, 120, "the site reports it unasked")
        (text,) = findings()
        assert "Edge mill: it stores no readings: devices still publish to 'sensors/pump'" in text
        restart_with("#")
        wait_until(lambda: not findings(), 30, "the finding ends")
