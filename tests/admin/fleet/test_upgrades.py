"""Tests `site upgrade`, `site restart` and `site doctor` on a gateway of real processes.

The real installer needs root and systemd, so tests/machines runs it. Here, a thread answers in its place.
"""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.admin.fleet.redirection import REDIRECTION
from tests.cli.commands.tidegate import in_process, tidegate
from tests.support.gateway import Gateway
from tests.support.processes import TidegatePart
from tests.support.proxies import tinyproxy
from tests.support.waiting import wait_until
from tidegate_admin.fleet.sites.upgrades import parse_version
from tidegate_devtools.local import topology
from tidegate_edge.upgrade.installer import Request, _upstream

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

WAIT_S = 120
BAD, ENDLESS, UNREACHABLE = "2.0", "3.0", "4.0"
"""A version that is rolled back, one whose download never ends, and one whose download fails for the time being."""


class Fleet:
    """The sites a and b take part, but b never finishes a download. m is metered, and x was not set up."""

    def __init__(self, directory, stack):
        self.directory, self.stack, self.edges = directory, stack, {}
        self.gateway = stack.enter_context(Gateway(directory))
        self.gateway.start("core", "bridge")
        self.core = ("--core", self.gateway.address("core"))
        self.stop = threading.Event()

    def start(self, name):
        (home := self.directory / f"{name}-root").mkdir(exist_ok=True)
        (home / "sitecustomize.py").write_text(REDIRECTION)
        env = {} if name == "x" else {"PYTHONPATH": str(home), "STATE_DIRECTORY": str(home)}
        options = ["--presence-interval-s", "0.2", *["--metered"] * (name == "m")]
        arguments = topology.edge(name, "127.0.0.1:0", self.gateway.address("bridge"), self.directory / name, *options)
        self.edges[name] = self.stack.enter_context(TidegatePart(arguments, self.directory, name=name, env=env))

    def answer_requests(self):
        while not self.stop.wait(0.02):
            for file in self.directory.glob("*-root/request"):
                step, version, _, proxy = Request.read(file)
                is_endless = version == ENDLESS or file.parent.name == "b-root"
                phases = {"download": "downloading" if is_endless else "downloaded", "install": "rolled back"}
                state = {"phase": phases.get(step, "waiting"), "version": version, "reason": "it crashed"}
                if version == UNREACHABLE:
                    state |= {"phase": "waiting", "reason": f"no answer through {proxy.removeprefix('http://')}"}
                file.with_name("new").write_text(json.dumps(state))
                file.with_name("new").replace(file.with_name("state.json"))
                file.unlink()

    def site(self, *words):
        result = in_process("site", *words, "--json", *self.core)
        return result.exit_code, {line["site"]: line for line in map(json.loads, result.stdout.splitlines())}

    def statuses(self, *words):
        code, lines = self.site(*words)
        return code, {name: line["status"] for name, line in lines.items()}

    def upgrade_of(self, name):
        sites = json.loads(in_process("status", "--json", *self.core).stdout)["sites"]
        return next((one["upgrade"] or {}).get("state") for one in sites if one["name"] == name)

    def wait_for(self, **states):
        """Wait until `status` shows these states of sites, or of their upgrades."""

        def shows():
            sites = {one["name"]: one for one in json.loads(in_process("status", "--json", *self.core).stdout)["sites"]}
            found = {name: (one["state"], (one["upgrade"] or {}).get("state")) for name, one in sites.items()}
            return all(state in found.get(name, ()) for name, state in states.items())

        wait_until(shows, WAIT_S, f"status shows {states}")


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        fleet = Fleet(tmp_path_factory.mktemp("upgrades"), stack)
        for name in "abmx":
            fleet.start(name)
        fleet.wait_for(**dict.fromkeys("abmx", "online"))
        answering = pool.submit(fleet.answer_requests)
        yield fleet
        fleet.stop.set()
        answering.result()


def test_a_rollback_stops_the_rollout_and_needs_attention_until_it_is_dismissed(fleet):
    code, lines = fleet.site("upgrade", BAD, "--all", "--at-once", "1")
    assert code == 4
    assert {name: (line["status"], line["reason"][:22]) for name, line in lines.items()} == {
        "a": ("rolled back", "it crashed"),
        "b": ("skipped", "the rollout stopped at"),
        "m": ("left out", "its link is metered; a"),
        "x": ("refused", "it was not set up with"),
    }
    printed = in_process("status", "--all", *fleet.core).stdout
    assert "2.0: 1 rolled back" in printed
    assert "Edge a: its upgrade to 2.0 was rolled back: it crashed." in printed
    options = ("--at-once", "1", "--failures-max", "1", "--metered")
    assert fleet.statuses("upgrade", BAD, "a", "m", *options) == (4, dict.fromkeys("am", "rolled back"))
    assert fleet.statuses("upgrade", "--cancel") == (0, dict.fromkeys("am", "cancelled"))
    fleet.wait_for(a="cancelled", m="cancelled")


@pytest.mark.parametrize(
    ("version", "debian"),
    [
        ("0.4.0", "0.4.0"),
        ("0.5.0.dev20260314092653+g1a2b3c4d", "0.5.0~dev20260314092653+g1a2b3c4d"),
        ("0.4.0.post20260314092653+gdeb12345.modified", "0.4.0+post20260314092653+gdeb12345.modified"),
    ],
)
def test_a_version_is_recognised_in_each_of_its_spellings(version, debian):
    spellings = [f"{prefix}{version}" for prefix in ("", "v", "tidegate ", "tidegate-edge ")]
    spellings += [debian, f"{debian}-1", f"{debian}-1+deb12"]
    assert set(map(_upstream, spellings)) == {debian}
    spellings += [f"tidegate-edge_{debian}-1+deb13_arm64.deb", f"tidegate-{version}-py3-none-any.whl"]
    assert set(map(parse_version, spellings)) == {version}


def test_a_cancellation_stops_a_rollout_that_runs_elsewhere(fleet):
    with ThreadPoolExecutor() as pool:
        running = pool.submit(tidegate, "site", "upgrade", ENDLESS, "a", "b", "--at-once", "1", *fleet.core)
        fleet.wait_for(a="downloading")
        assert fleet.statuses("upgrade", "--cancel", "a", "b")[1]["a"] == "cancelled"
    assert running.result().stdout == "a: cancelled\nb: skipped: the rollout was cancelled\n"


@pytest.mark.parametrize(
    "meanwhile",
    ["cancelled", *(pytest.param(one, marks=pytest.mark.long) for one in ("nothing", "rolled back", "replaced"))],
)
def test_an_offline_site_upgrades_when_it_returns_unless_the_rollout_has_ended(fleet, meanwhile):
    version = BAD if meanwhile == "rolled back" else ENDLESS
    fleet.edges["b"].terminate()
    fleet.wait_for(b="offline")
    assert fleet.statuses("upgrade", version, "b") == (0, {"b": "queued"})
    words = {"cancelled": ["--cancel", "b"], "rolled back": [BAD, "a"], "replaced": [BAD, "a", "b"]}
    if meanwhile in words:
        fleet.site("upgrade", *words[meanwhile])
    fleet.start("b")
    fleet.wait_for(b="online")
    expected = {"nothing": "downloading", "cancelled": "in sync"}.get(meanwhile, "stopped")

    def standing():
        sites = json.loads(in_process("site", "desired", "b", "--json", *fleet.core).stdout)["sites"]
        return next(one["state"] for one in sites if one["subject"] == "version")

    wait_until(lambda: standing() == expected, WAIT_S, f"b is {expected}")
    assert in_process("site", "logs", "b", *fleet.core).exit_code == 0  # it has run all earlier commands
    assert standing() == expected
    assert fleet.upgrade_of("b") in (["downloading"] if meanwhile == "nothing" else ["cancelled", None])
    fleet.site("upgrade", "--cancel")


@pytest.mark.peer("tinyproxy")
def test_apt_gets_the_proxy_of_the_desired_configuration_and_status_shows_why_a_site_waits(fleet, tmp_path):
    def apply(text):
        (file := tmp_path / "fleet.toml").write_text(f"[sites.a]\n{text}\n")
        options = ("--site", "a", "--hold", "1", "--wait", str(WAIT_S), *fleet.core)
        assert in_process("config", "apply", str(file), *options).exit_code == 0

    with tinyproxy(tmp_path) as proxy:
        apply(f'proxy = "http://{proxy}"')
        fleet.site("upgrade", UNREACHABLE, "a", "--wait", "1")
        words = f"Edge a: its upgrade to 4.0 is waiting: no answer through {proxy}."
        wait_until(lambda: words in in_process("status", "--all", *fleet.core).stdout, WAIT_S, words)
        fleet.site("upgrade", "--cancel", "a")
        apply("")


def test_restart_returns_when_the_edges_are_back(fleet):
    assert fleet.statuses("restart", "m", "x", "--at-once", "1") == (0, dict.fromkeys("mx", "restarted"))
    for name in "mx":
        printed = in_process("site", "logs", name, *fleet.core).stdout
        assert [printed.count(event) for event in ("edge.restarting", "edge.stopped", "edge.ready")] == [1, 1, 2]


def test_doctor_checks_several_sites(fleet):
    _, lines = fleet.site("doctor", "m", "x")
    assert {name: len(line["findings"]) > 3 for name, line in lines.items()} == {"m": True, "x": True}


@pytest.mark.parametrize("words", ["upgrade 1.0", "upgrade latest --all", "upgrade --all", "restart", "restart typo"])
def test_a_mistake_sends_nothing(fleet, words):
    assert fleet.site(*words.split()) == (2, {})
