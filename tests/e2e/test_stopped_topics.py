"""`status` and `site doctor` report the topics that a site no longer forwards (ADR 0079)."""

import pytest

from tests.cli.commands.tidegate import in_process
from tests.e2e.server_with_sites import Server
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def test_a_typo_that_stops_some_topics_is_applied_and_reported_until_local_names_them(tmp_path):
    def run(*words):
        result = in_process(*words, "--core", server.address("core"))
        return result.stdout + result.stderr

    def findings():
        return [one["text"] for one in server.status()["attention"] if one["kind"] == "not forwarded"]

    def apply(settings):
        (file := tmp_path / "fleet.toml").write_text(f'[all]\nforward = ["plant/#", "pcl/#"]\n{settings}')
        return run("config", "apply", str(file), "--site=mill", "--hold-s=0.1")

    with Server(tmp_path) as server:
        site = server.site("mill")
        for topic in ("plant/temperature", "plc/rpm"):
            site.deliver(1, topic)
        wait_until(lambda: site.report().online, 60, "the site has reported")
        assert "it no longer forwards plc/rpm" in apply("")
        site.publish(1, "plc/rpm")
        wait_until(findings, 60, "the site reports the topic")
        text = "no longer forwards topics that devices still publish to: plc/rpm"
        assert f"Edge mill: it {text}." in findings()[0]
        assert run("site", "doctor", "mill").count(text) == 1
        assert "applied" in apply('local = ["plc/#"]')
        wait_until(lambda: not findings(), 60, "the finding ends")
