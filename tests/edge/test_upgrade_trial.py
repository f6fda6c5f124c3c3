"""Tests the trial of a real edge, to which a device publishes. The test writes the installer's state."""

import json
from contextlib import contextmanager
from importlib.metadata import version
from itertools import count

import pytest

from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.waiting import wait_until
from tidegate_edge.upgrade.installer import Request
from tidegate_edge.upgrade.remote import FILE_NAME

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

WAIT_S = 120
REDIRECTION = """
import pathlib
from tidegate_broker.connections.publisher import Publisher
from tidegate_broker.connections.topic_verdicts import TopicVerdicts
from tidegate_edge.devices.router import Router
from tidegate_edge.trial import flow
from tidegate_edge.upgrade import installer, progress, remote
home = pathlib.Path(__file__).parent
installer.PROGRAM = installer.SOURCES = home
installer.HOME, installer.STATE, installer.REQUEST = home / "none", home / "state.json", home / "request"
flow.PERIODS_S, progress.STEADY_S, progress.HOLD_S_MAX, remote.LOOK_INTERVAL_S = (2,), 0, 1, 0.1
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A gateway whose edge has asked for an installation and has stopped, and the record that the edge has left."""
    directory = tmp_path_factory.mktemp("trial")
    (home := directory / "installer").mkdir()
    variables = {"PYTHONPATH": str(home), "STATE_DIRECTORY": str(home), "PYTHONDONTWRITEBYTECODE": "1"}
    with Gateway(directory, environments={"edge": variables}) as gateway:
        (record := gateway.data_dir("edge") / FILE_NAME).parent.mkdir()
        record.write_text(json.dumps({"version": "99", "asked": "download"}))
        (home / "sitecustomize.py").write_text(REDIRECTION)
        (home / "state.json").write_text(json.dumps({"version": "99", "phase": "downloading"}))
        gateway.start("core", "bridge", "edge")
        gateway.start_fleet(devices=1, rate_hz=10)
        wait_until(lambda: gateway.acknowledged() > 70, WAIT_S, "readings have flowed for three periods")
        (home / "state.json").write_text(json.dumps({"version": "99", "phase": "downloaded"}))
        wait_until((home / "request").exists, WAIT_S, "the edge asks for the installation")
        gateway.stop("edge")
        yield gateway, home, record.read_text()


@contextmanager
def on_trial(site, bug):
    """Run an edge that has a bug. Yields the files of its request and of its record."""
    gateway, home, before = site
    (record := gateway.data_dir("edge") / FILE_NAME).write_text(before)
    (request := home / "request").unlink(missing_ok=True)
    (home / "sitecustomize.py").write_text(REDIRECTION + bug)
    (home / "state.json").write_text(json.dumps({"version": version("tidegate"), "phase": "trial"}))
    gateway.start("edge")
    try:
        yield request, record
    finally:
        gateway.stop("edge")


@pytest.mark.parametrize(
    ("bug", "words"),
    [
        ("", ""),
        ("TopicVerdicts.permits = lambda self, topic: self.misspelt", "failed on a device's reading"),
        ("TopicVerdicts.permits = lambda self, topic: False", "refused readings"),
        ("Router._find = lambda self, topic: None", "stored no readings"),
    ],
    ids=["good", "raises", "refuses", "drops"],
)
def test_only_a_version_on_which_readings_flow_is_kept(site, bug, words):
    with on_trial(site, bug) as (request, record):
        wait_until(lambda: request.exists() or (bug and words in record.read_text()), WAIT_S, "the trial has a result")
        assert Request.read(request) == (None if bug else Request("keep", version("tidegate")))


def test_a_version_that_stores_readings_and_sends_no_puback_is_not_kept(site):
    """This device does not wait for its PUBACKs, so its readings keep flowing."""
    gateway, packet_ids = site[0], count(1)
    bug = "Publisher.acknowledge = lambda self, acks: None"
    with on_trial(site, bug) as (request, record), Device(gateway.ports["edge"], "meter") as device:
        device.connect()

        def has_result():
            device.publish(b"1", next(packet_ids))
            return request.exists() or "acknowledged no readings" in record.read_text()

        wait_until(has_result, WAIT_S, "the trial has a result")
        assert not request.exists()
