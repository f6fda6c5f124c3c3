"""No change of `forward` stops a topic with readings by mistake, whichever way it is made (ADR 0097)."""

import pytest

from tests.cli.commands.tidegate import in_process
from tests.support.gateway import Gateway
from tests.support.waiting import wait_until
from tidegate_runtime.causes import TOPICS_STOPPED

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def gateway(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.start("core", "bridge")
        yield gateway


def run(gateway, *words):
    result = in_process(*words, "--core", gateway.address("core"))
    return result.stdout + result.stderr


def apply(gateway, settings, *options):
    (file := gateway.directory / "fleet.toml").write_text(f"[all]\n{settings}")
    return run(gateway, "config", "apply", str(file), "--all", "--hold=0.1", *options)


def test_a_typo_in_one_entry_stops_the_rollout_and_a_rollback_is_checked_too(gateway):
    sites = [gateway.launch_site(name) for name in ("dam", "mill")]
    for site in sites:
        for topic in ("plant/temperature", "plc/rpm"):
            site.deliver(1, topic)
        wait_until(lambda site=site: site.report().online, 60, "the site has reported")
    typo = 'forward = ["plant/#", "pcl/#"]\n'
    printed = apply(gateway, typo)
    assert (printed.count("forward does not match plc/rpm"), printed.count("the rollout stopped at")) == (1, 1), printed
    assert "applied: 2" in apply(gateway, typo, "--may-stop-readings")
    assert "applied: 2" in apply(gateway, 'forward = ["plant/#", "plc/#"]')
    for site in sites:
        site.deliver(1, "plc/rpm")
    assert "forward does not match plc/rpm" in run(gateway, "config", "rollback", "--site=dam")
    assert "applied: 1" in run(gateway, "config", "rollback", "--site=mill", "--may-stop-readings")


def test_a_typo_in_the_sites_own_file_loses_nothing_and_is_reported_until_local_names_the_topic(gateway):
    def findings():
        return [one["text"] for one in gateway.status()["attention"] if one["kind"] == "not forwarded"]

    site = gateway.launch_site("mill")
    site.deliver(1, "plc/rpm")
    site.edge.terminate()
    (gateway.directory / "mill.toml").write_text('forward = ["plant/#", "pcl/#"]')
    site.start()
    site.deliver(1, "plc/rpm")
    wait_until(findings, 60, "the site reports the topic")
    text = f"{TOPICS_STOPPED.summary}: plc/rpm"
    assert f"Edge mill: it {text}." in findings()[0]
    assert run(gateway, "site", "doctor", "mill").count(text) == 1
    assert [event.topic for event in gateway.read("events")] == ["plc/rpm"] * 2
    assert "applied" in apply(gateway, 'local = ["plc/#"]')
    wait_until(lambda: not findings(), 60, "the finding ends")
