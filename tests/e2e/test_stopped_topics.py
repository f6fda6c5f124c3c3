"""`status` and `site doctor` report the topics that a site no longer forwards (ADR 0079)."""

import pytest

from tests.cli.commands.tidegate import in_process
from tests.support.gateway import Gateway
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def test_a_typo_that_stops_some_topics_is_applied_and_reported_until_local_names_them(tmp_path):
    def run(*words):
        result = in_process(*words, "--core", gateway.address("core"))
        return result.stdout + result.stderr

    def findings():
        return [one["text"] for one in gateway.status()["attention"] if one["kind"] == "not forwarded"]

    def apply(settings):
        (file := tmp_path / "fleet.toml").write_text(f'[all]\nforward = ["plant/#", "pcl/#"]\n{settings}')
        return run("config", "apply", str(file), "--site=mill", "--hold-s=0.1")

    with Gateway(tmp_path) as gateway:
        gateway.start("core", "bridge")
        site = gateway.launch_site("mill")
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
