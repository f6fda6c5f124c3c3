"""Tests rollouts in waves, and the spellings of --wait, on a gateway of real processes with three edges."""

import asyncio
import json
import os
import signal
from contextlib import ExitStack
from dataclasses import replace

import pytest

from tests.cli.commands.tidegate import in_process
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.processes import TidegatePart
from tests.support.waiting import wait_until
from tidegate_admin.fleet.rollout.engine import Cluster, Pace, Rollout, SiteRequest
from tidegate_admin.fleet.rollout.outcomes import Status, WaveSent
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_devtools.local import topology
from tidegate_wire.uplink.device_accounts import ACCOUNTS_HANDLER, Account, AccountReport, AccountUpdate, digest_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

WAIT_S = 120


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    directory = tmp_path_factory.mktemp("waves")
    with Gateway(directory) as gateway, ExitStack() as stack:
        gateway.start("core", "bridge")
        gateway.edges = {}
        for name in "bcd":
            arguments = topology.edge(name, "127.0.0.1:0", gateway.address("bridge"), directory / name)
            gateway.edges[name] = stack.enter_context(TidegatePart(arguments, directory, name=name))

        async def online():
            async with Cluster(gateway.address("core"), LoginOptions({})).fleet() as fleet:
                return sum(site.online for site in fleet.sites.values())

        wait_until(lambda: asyncio.run(online()) == 3, WAIT_S, "the edges are online")
        yield gateway


def roll_out(gateway, request, pace):
    """Return the outcomes, the waves, and the sites for which the core has stored a command."""
    events = []

    async def run():
        async with Cluster(gateway.address("core"), LoginOptions({})).fleet() as fleet:
            before = len(await fleet.gateway.history())
            outcomes = await Rollout(fleet, request, pace, events.append).run()
            return outcomes, {command.edge for command, _ in (await fleet.gateway.history())[before:]}

    outcomes, stored = asyncio.run(run())
    assert sorted(event.site for event in events if not isinstance(event, WaveSent)) == sorted(request.payloads)
    return outcomes, [event.sites for event in events if isinstance(event, WaveSent)], stored


def test_waves_reach_the_offline_sites_last_and_payloads_are_answered_in_order(gateway):
    added = {"pump": Account()}
    payloads = [AccountUpdate(accounts=added).encode(), AccountUpdate(remove=("pump",)).encode()]
    request = SiteRequest(ACCOUNTS_HANDLER, dict.fromkeys("abcd", payloads))
    outcomes, waves, stored = roll_out(gateway, request, Pace(WAIT_S, at_once=2))
    assert (waves, stored) == ([["b", "c"], ["d"], ["a"]], set("abcd"))
    assert [outcome.status for outcome in outcomes] == [Status.QUEUED, *[Status.ANSWERED] * 3]
    for outcome in outcomes[1:]:
        assert [AccountReport.decode(answer).digest for answer in outcome.answers] == [digest_of(added), digest_of({})]


def test_a_refusal_stops_the_rollout(gateway):
    request = SiteRequest(ACCOUNTS_HANDLER, dict.fromkeys("abd", (b"",)) | {"c": [b"no JSON"]})
    outcomes, _, stored = roll_out(gateway, request, Pace(WAIT_S, at_once=1))
    assert [one.status for one in outcomes] == [Status.SKIPPED, Status.ANSWERED, Status.REFUSED, Status.SKIPPED]
    assert stored == {"b", "c"}


def test_sites_that_have_gone_offline_together_are_not_changed_at_once(gateway):
    async def run():
        async with Cluster(gateway.address("core"), LoginOptions({})).fleet() as fleet:
            earlier = replace(fleet, sites={**fleet.sites, "y": fleet.sites["b"], "z": fleet.sites["b"]})
            request = SiteRequest(ACCOUNTS_HANDLER, dict.fromkeys("byz", (b"",)))
            return await Rollout(earlier, request, Pace(0.1, at_once=1, failures_max=1)).run()

    assert [outcome.status for outcome in asyncio.run(run())[1:]] == [Status.SKIPPED] * 2


def test_a_query_is_not_queued(gateway):
    request = SiteRequest(ACCOUNTS_HANDLER, dict.fromkeys("ab", (b"",)), expires_s=WAIT_S)
    outcomes, _, stored = roll_out(gateway, request, Pace(WAIT_S))
    assert ([outcome.status for outcome in outcomes], stored) == ([Status.OFFLINE, Status.ANSWERED], {"b"})


def test_config_apply_takes_every_spelling_of_wait_and_keeps_its_json_states(gateway, tmp_path):
    def apply(setpoint, *options):
        (file := tmp_path / "fleet.toml").write_text(f"[all]\ndevices.valve.setpoint = {setpoint}\n[sites.a]")
        words = [str(file) if word == "FILE" else word for word in options]
        result = in_process("config", "apply", "--json", "--core", gateway.address("core"), *words)
        lines = map(json.loads, result.stdout.splitlines())
        return result.exit_code, {line["site"]: (line["status"], line["state"]) for line in lines}

    assert apply(1, "--site", "b", "FILE") == (0, {"b": ("applied", "applied")})
    assert apply(1, "FILE", "--site", "b", "--wait", "5m") == (0, {"b": ("in sync", "in step")})
    assert apply(2, "FILE", "--site", "a", "--no-wait") == (0, {"a": ("queued", "on its way")})
    assert apply(3, "FILE", "--site", "a", "--wait", "0")[0] == 0
    assert apply(4, "FILE", "--site", "a", "--wait=5")[0] == 3
    assert apply(4, "FILE", "--all", "--no-wait", "--at-once", "1") == (2, {})


def test_a_typo_stops_at_the_first_site_is_reported_once_and_can_be_meant_and_undone(gateway, tmp_path):
    def run(*words):
        result = in_process(*words, "--core", gateway.address("core"))
        return result.exit_code, result.stdout + result.stderr

    for name in "bcd":
        ready = next(line for line in gateway.edges[name].output().splitlines()[::-1] if '"edge.ready"' in line)
        with Device(int(json.loads(ready)["listen"].rpartition(":")[2]), "pump") as device:
            device.connect()
            device.publish_acknowledged([b"1"])
    (file := tmp_path / "fleet.toml").write_text('[all]\nforward = ["sensor/#"]\n')
    apply, cause = ("config", "apply", str(file), "--all", "--hold=0.1"), "forward does not match sensors/pump"
    code, printed = run(*apply)
    assert (code, printed.count(cause), printed.count("the rollout stopped at")) == (4, 1, 2), printed
    _, status = run("status", "--all")
    assert (status.count(cause), "settings: 2 stopped" in status, "(stopped)" in status) == (1, True, False), status
    code, printed = run(*apply, "--may-stop-readings")
    assert (code, printed.count("it no longer forwards sensors/pump")) == (0, 3), printed
    code, printed = run("config", "rollback")
    assert (code, printed.count('- forward = ["sensor/#"]'), "applied: 3" in printed) == (0, 3, True), printed


def test_a_site_that_does_not_answer_stops_the_rollout(gateway):
    async def run():
        async with Cluster(gateway.address("core"), LoginOptions({})).fleet() as fleet:
            os.kill(gateway.edges["b"].pid, signal.SIGSTOP)
            request = SiteRequest(ACCOUNTS_HANDLER, dict.fromkeys("bc", (b"",)))
            return await Rollout(fleet, request, Pace(0.5, at_once=1)).run()

    try:
        assert [outcome.status for outcome in asyncio.run(run())] == [Status.NO_ANSWER, Status.SKIPPED]
    finally:
        os.kill(gateway.edges["b"].pid, signal.SIGCONT)
