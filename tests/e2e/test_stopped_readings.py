"""`status` reports a site that is online, and stores no readings (ADR 0080)."""

import pytest

from tests.e2e.server_with_sites import Server
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(300)]


def test_a_typo_in_a_sites_own_forward_setting_is_reported_until_it_is_corrected(tmp_path):
    def findings():
        return [one["text"] for one in server.status()["attention"] if one["kind"] == "no readings"]

    def restart_with(topic_filter):
        site.edge.terminate()
        (server.directory / "mill.toml").write_text(f'forward = ["{topic_filter}"]')
        site.launch()
        site.deliver(3, "sensors/pump")

    with Server(tmp_path) as server:
        site = server.site("mill")
        site.deliver(3, "sensors/pump")
        restart_with("sensor/#")
        wait_until(lambda: site.report().readings_trouble, 120, "the site reports it unasked")
        (text,) = findings()
        assert "Edge mill: it stores no readings: devices still publish to 'sensors/pump'" in text
        restart_with("sensors/#")
        wait_until(lambda: not findings(), 30, "the finding ends")
