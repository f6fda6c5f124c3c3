"""Tests an edge's decisions during an upgrade, and what the installer accepts from it. tests/machines has the rest."""

import json
import os
from dataclasses import asdict, replace
from itertools import product
from operator import add
from unittest.mock import Mock

import pytest

from tidegate_edge.trial.flow import SAMPLES_MAX, Flow, Readings
from tidegate_edge.trial.rules import EdgeHealth
from tidegate_edge.upgrade import formats, installer
from tidegate_edge.upgrade.installer import Phase, Request, State, known_fields
from tidegate_edge.upgrade.progress import INSTALLS_MAX, RETRIES_MAX, Record, UpgradeProgress
from tidegate_edge.upgrade.remote import FILE_NAME, RemoteUpgrades
from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.json_fields import UplinkMessageError
from tidegate_wire.uplink.upgrade import UpgradeRequest

WELL, OUTAGE = EdgeHealth(has_devices=True), EdgeHealth(has_devices=True, link_trouble="no route to host")


class UpgradeModel:
    """An edge of version 1 that was asked for version 2. The test sets the installer's state."""

    def __init__(self):
        self.now_s, self.installer = 0, State()
        self.progress = UpgradeProgress("1", {"event log": 4}, Record())
        self.sensors = lambda _now_s: Readings()
        """Returns the readings of one second."""
        self.readings = Readings()
        self.ask("2")

    def ask(self, version, rollout="a"):
        self.progress.request(UpgradeRequest(version=version, rollout=rollout), is_installing=self.installer.is_open)

    def run(self, seconds, health=WELL, step_s=1):
        """Return the first step that the edge asks for within that time."""
        for _ in range(0, seconds, step_s):
            self.now_s += step_s
            self.readings = Readings(*map(add, self.readings, self.sensors(self.now_s), strict=True))
            health = replace(health, readings=self.readings)
            if step := self.progress.step(self.now_s, self.installer, health, is_pending=False):
                return step
        return ""

    def live(self, seconds, sensors):
        """Let sensors publish for a time before the upgrade. The edge then counts readings every 10 s."""
        self.sensors = sensors
        for self.now_s in range(self.now_s + 1, self.now_s + seconds + 1):  # noqa: B020
            self.readings = Readings(*map(add, self.readings, sensors(self.now_s), strict=True))
            if self.now_s % 10 == 0:
                self.progress.trial.flow.note(self.now_s, self.readings)

    def enter(self, phase, runs="", **fields):
        self.installer = State(phase=phase, version="2", **fields)
        if runs:
            stored = json.loads(json.dumps(asdict(self.progress.record)))
            self.progress = UpgradeProgress(runs, {}, Record(**known_fields(Record(), stored)))

    def begin_trial(self, health=WELL):
        assert self.run(1, health) == "download"
        self.enter(Phase.DOWNLOADED)
        assert self.run(20, health) == "install"
        self.enter(Phase.TRIAL, runs="2")

    def time_out(self, health):
        self.begin_trial()
        assert self.run(600, health) == ""
        self.enter(Phase.ROLLED_BACK, runs="1", cause="timeout", reason="too late")

    @property
    def report(self):
        return self.progress.report(self.installer)


@pytest.fixture
def site():
    return UpgradeModel()


def test_a_version_is_kept_after_a_minute_without_a_break(site):
    site.begin_trial()
    assert site.run(50) == site.run(50, replace(WELL, connection=1)) == site.run(1, OUTAGE) == site.run(60) == ""
    assert (site.report.state, site.run(1)) == ("on trial", "keep")
    site.enter(Phase.UPGRADED)
    assert (site.run(1), site.report.state) == ("", "upgraded")


@pytest.mark.parametrize(
    ("health", "words"),
    [
        (EdgeHealth(), "were connected before; a device connected to 1 afterwards"),
        (replace(WELL, faults=("it can't read the device accounts",)), "device accounts"),
        (OUTAGE, "no route to host; 1 connected right afterwards"),
    ],
)
def test_a_version_that_does_not_work_is_reported_with_the_cause(site, health, words):
    site.time_out(health)
    assert (site.run(1000), site.report.state) == ("", "rolled back")
    assert words in site.report.reason
    site.ask("2")  # the same command again, after a restart
    assert site.run(100) == ""
    site.ask("2", rollout="b")
    assert site.run(1) == "download"


def test_what_was_missing_before_is_not_held_against_a_version(site):
    health = EdgeHealth(faults=("it can't read the device accounts",))
    site.begin_trial(health)
    assert site.run(61, health) == "keep"


def every(period_s, count=1, **stages):
    """Sensors that publish `count` readings in each period. `stages` has the counts that differ."""
    return lambda now_s: Readings(*[count] * 4)._replace(**stages) if now_s % period_s == 0 else Readings()


SILENT = every(1, 0)


@pytest.mark.parametrize(
    ("before", "on_trial", "words"),
    [
        (every(1, 10), SILENT, "it accepted no readings, compared with 100 or more every 12 s before"),
        (every(300), SILENT, "it accepted no readings"),
        (every(1, 10), every(1, 4), "it accepted too few readings"),
        (every(1), every(1, stored=0), "it stored no readings"),
        (every(1), every(1, acknowledged=0), "it acknowledged no readings"),
        (every(1), every(1, delivered=0), "it delivered no readings"),
        (every(1), lambda now_s: Readings(*[1000 * (now_s < 1830)] * 4), "it accepted no readings"),
    ],
)
def test_a_version_on_which_readings_do_not_flow_as_before_is_rolled_back(site, before, on_trial, words):
    site.live(1800, before)
    site.begin_trial()
    site.sensors = on_trial
    assert (site.run(600), site.report.state) == ("", "on trial")
    assert words in site.report.reason
    site.sensors = before
    site.enter(Phase.ROLLED_BACK, runs="1", cause="timeout", reason="too late")
    assert (site.run(600), site.report.state) == ("", "rolled back")
    assert words in site.report.reason
    assert "readings flowed again on 1" in site.report.reason


@pytest.mark.parametrize("uptime_s", [20, 905, 3595, 3605, 20_000])
@pytest.mark.parametrize(
    ("sensors", "within_s"),
    [
        (SILENT, 61),
        (every(1, 10), 61),
        (every(1, acknowledged=0), 61),  # QoS 0
        (every(3600), 61),
        (every(900, 5000), 61),
        (every(300, 40), 400),
        (lambda now_s: Readings(1, 1, 1, 240 * (now_s % 240 == 0)), 400),  # batches that linger
    ],
)
def test_a_good_version_passes_with_fast_slow_or_no_sensors(site, sensors, within_s, uptime_s):
    site.live(uptime_s, sensors)
    site.begin_trial()
    assert site.run(within_s) == "keep"


def test_a_backlog_that_drained_before_the_upgrade_is_not_expected_again(site):
    site.live(100, every(1, delivered=5000))
    site.begin_trial()
    site.sensors = every(1)
    assert site.run(61) == "keep"


def test_a_longer_trial_covers_slower_sensors(site):
    site.live(13_000, every(3600))
    site.begin_trial()
    site.sensors = SILENT
    site.enter(Phase.TRIAL, trial_s=7200)
    assert site.run(100) == ""


def test_sensors_that_stop_during_the_trial_are_not_blamed_on_the_version(site):
    site.live(100, every(1))
    site.begin_trial()
    site.sensors = SILENT
    assert site.run(600) == ""
    site.enter(Phase.ROLLED_BACK, runs="1", cause="timeout", reason="too late")
    assert site.run(601) == ""
    assert "the devices may have changed" in site.report.reason
    site.begin_trial()
    assert site.run(61) == "keep"


@pytest.mark.parametrize("what", ["logins", "readings"])
@pytest.mark.parametrize(("before", "step"), [("refused none", ""), ("refused too", "keep"), ("is 0.3.0", "keep")])
def test_a_version_may_refuse_only_what_was_refused_before(site, what, before, step):
    site.begin_trial(replace(WELL, refused={what: int(before == "refused too")}))
    if before == "is 0.3.0":
        stored = asdict(site.progress.record)
        del stored["flow"], stored["never_refused"]
        site.progress.record = Record(**stored)
    assert [site.run(10, replace(WELL, refused={what: count})) for count in range(1, 30)][-1] == step


@pytest.mark.parametrize(("what", "step"), [("logins", "keep"), ("readings", "")])
def test_one_refused_reading_fails_a_trial_but_one_mistyped_password_does_not(site, what, step):
    site.begin_trial()
    assert site.run(600, replace(WELL, refused={what: 1})) == step


def test_the_history_of_readings_is_bounded():
    flow = Flow()
    for now_s in range(0, 300_000, 100):
        flow.note(now_s, Readings(now_s))
    assert len(flow._samples) <= SAMPLES_MAX
    assert flow.baseline()["accepted"]["40000"] == pytest.approx(40_000, rel=0.12)


def test_an_outage_during_the_trial_is_not_blamed_on_the_version(site):
    for _ in range(INSTALLS_MAX):
        assert not site.report.has_failed
        site.time_out(OUTAGE)
        assert site.run(3600, OUTAGE) == ""
        assert "1 could not connect either" in site.report.reason
    assert (site.run(1000), site.report.state) == ("", "rolled back")


def test_devices_that_sleep_through_the_trial_are_not_blamed_on_the_version(site):
    site.time_out(asleep := EdgeHealth())
    assert site.run(299, asleep) == site.run(2, asleep) == ""
    assert "they may be asleep" in site.report.reason
    site.begin_trial(asleep)
    assert site.run(61, asleep) == "keep"
    site.enter(Phase.UPGRADED)
    assert site.run(2, asleep) == ""
    assert (site.report.state, site.report.reason) == ("upgraded", "no device has connected to it yet")


def test_a_restart_at_the_end_of_a_trial_does_not_forget_that_devices_connected(site):
    site.begin_trial()
    assert site.run(61) == "keep"
    site.enter(Phase.UPGRADED, runs="2")
    assert (site.run(1, EdgeHealth()), site.report.state, site.report.reason) == ("", "upgraded", "")


def test_devices_have_time_to_reconnect_before_a_trial_reports_them_missing(site):
    site.begin_trial()
    assert (site.run(5, EdgeHealth()), site.report.state, site.report.reason) == ("", "on trial", "")
    site.run(10, EdgeHealth())
    assert "no device has connected" in site.report.reason


@pytest.mark.parametrize("phase", [Phase.FAILED, Phase.ROLLED_BACK])
def test_a_failure_is_reported_until_another_version_is_installed_by_hand(site, phase):
    assert site.run(1) == "download"
    for runs, state in (("1", phase), ("1", phase), ("3", "cancelled")):
        site.enter(phase, runs=runs)
        assert (site.run(100), site.report.state) == ("", state)


def test_a_device_that_connects_only_briefly_to_the_previous_version_is_evidence(site):
    site.time_out(EdgeHealth())
    assert site.run(200, EdgeHealth()) == site.run(1, EdgeHealth(has_admitted=True)) == ""
    assert site.report.state == "rolled back"


def test_a_site_reports_waiting_only_if_the_installer_is_late(site):
    assert (site.run(1), site.report.state) == ("download", "downloading")
    site.progress.step(site.now_s + 10, site.installer, WELL, is_pending=True)
    assert (site.report.state, "has not started" in site.report.reason) == ("waiting", True)


def test_a_site_that_returns_gets_the_cancellation_before_it_installs(site):
    assert site.run(1) == "download"
    site.enter(Phase.DOWNLOADED)
    assert site.run(1000, OUTAGE) == site.run(5) == ""
    site.ask("")
    assert (site.run(1000), site.report.state) == ("", "cancelled")


@pytest.mark.parametrize(("phase", "state"), [(Phase.ROLLED_BACK, "rolled back"), (Phase.WAITING, "cancelled")])
def test_a_late_cancellation_prevents_another_attempt(site, phase, state):
    site.begin_trial()
    site.ask("")
    site.enter(phase, runs="1", cause="interrupted")
    assert (site.run(1000), site.report.state) == ("", state)


def test_an_upgrade_leaves_the_backlog_its_space(site):
    assert (site.run(100, replace(WELL, room_bytes=10**8)), site.report.state) == ("", "failed")


def test_a_download_is_repeated_ever_more_slowly_and_not_for_ever(site):
    assert site.run(1) == "download"
    site.enter(Phase.WAITING, reason="503")
    assert [site.run(4000, step_s=200) for _ in range(RETRIES_MAX + 1)] == ["download"] * RETRIES_MAX + [""]
    assert site.now_s > 3 * 86_400
    assert (site.report.state, site.report.reason[-3:]) == ("failed", "503")


def test_a_download_waits_for_a_slow_clock_however_long_it_takes(site):
    assert site.run(1) == "download"
    site.enter(Phase.WAITING, reason="the site's clock is behind", cause="clock")
    assert {site.run(8000, step_s=2000) for _ in range(2 * RETRIES_MAX)} == {"download"}
    assert site.run(3000, step_s=1000) == ""


@pytest.mark.parametrize("version", ["latest", "-oX=1", "1 2", "1/stable", "1*", "1\n", "1" * 65])
def test_a_request_is_a_version_and_nothing_else(version, tmp_path):
    with pytest.raises(UplinkMessageError):
        UpgradeRequest.decode(UpgradeRequest(version=version).encode())
    (file := tmp_path / "request").write_text(f"download {version} 100\n")
    assert Request.read(file) is None


@pytest.mark.parametrize(
    "proxy",
    ["http://p", "http://p:1/x", "http://a@b@p:1", 'http://p:1";', "http://ä:1", "http://p:1\0", "http://$(a):1"],
)
def test_the_installer_takes_only_a_plain_proxy_address(proxy, tmp_path):
    (file := tmp_path / "request").write_bytes(Request("download", "2", 100, proxy).encode())
    with pytest.raises(installer.StepError, match="proxy"):
        installer._proxy_variables(Request.read(file).proxy)


@pytest.mark.parametrize(
    ("text", "words", "is_temporary"),
    [
        ("Held packages were changed and -y was used without --allow-change-held-packages.", "apt-mark unhold", False),
        ("The following signatures were invalid: EXPKEYSIG 44AEBA0643C7C343", "key has expired", False),
        ("Release file for http://apt/InRelease is expired (invalid since 4s).", "Release file", True),
    ],
)
def test_a_download_is_not_repeated_if_only_a_login_at_the_site_helps(text, words, is_temporary):
    error = installer._download_error(text)
    assert (words in str(error), error.is_temporary) == (True, is_temporary)


@pytest.mark.peer("dpkg")
@pytest.mark.parametrize("proxy", ["", "http://ann:secret@proxy:3128"])
def test_the_proxy_of_the_edge_replaces_the_default_proxy_of_apt(proxy, tmp_path, monkeypatch):
    for name in ("STATE", "REQUEST", "SETTINGS", "SOURCES", "_SOURCE_LINKS", "_LISTS", "_ARCHIVES"):
        monkeypatch.setattr(installer, name, tmp_path / name)
    installer.SETTINGS.write_text('version_min = "1"')
    installer.SOURCES.touch()
    monkeypatch.setattr(installer, "_run", run := Mock(return_value="tidegate-edge | 2-1 | repository"))
    installer.Installer()._download(Request("download", "2", None, proxy))
    update, download = (call for call in run.call_args_list if call.args[0] == "apt-get")
    for call, scheme in product((update, download), ("http", "https")):
        assert (f"-oAcquire::{scheme}::Proxy=" in call.args) == bool(proxy)
        assert call.kwargs.get(f"{scheme}_proxy", "") == proxy
        assert "secret" not in str(call.args)


def test_an_error_about_dependencies_names_the_package():
    printed = "The following packages have unmet dependencies:\n vpn : Depends: libx\nE: Unmet dependencies.\n"
    assert installer._errors_in(printed) == "vpn : Depends: libx; Unmet dependencies."


def test_the_installer_reads_only_a_regular_file(tmp_path):
    request = Request("download", "0.2.0.dev20260314092653+g1a2b3c4d", 20_000)
    (file := tmp_path / "file").write_bytes(request.encode())
    (tmp_path / "link").symlink_to(file)
    os.mkfifo(tmp_path / "pipe")
    assert [Request.read(tmp_path / name) for name in ("file", "link", "pipe", ".")] == [request, None, None, None]


def test_a_version_on_trial_may_not_write_a_newer_format():
    formats.check_rollback_is_safe(formats.READS)
    for name, written in formats.WRITES_ON_TRIAL.items():
        with pytest.raises(RefusedError, match=name):
            formats.check_rollback_is_safe(formats.READS | {name: written - 1})


def test_an_edge_on_trial_checks_the_formats_before_it_starts(tmp_path, monkeypatch):
    monkeypatch.setattr(installer, "STATE", tmp_path / "state.json")
    monkeypatch.setenv("STATE_DIRECTORY", str(installer.REQUEST.parent))
    (tmp_path / FILE_NAME).write_text(json.dumps({"formats": {"event log": 1}}))
    installer.STATE.write_text(json.dumps({"phase": Phase.UPGRADED}))
    RemoteUpgrades(Mock(data_dir=tmp_path), Mock(), Mock())
    installer.STATE.write_text(json.dumps({"phase": Phase.TRIAL}))
    with pytest.raises(RefusedError, match="a rollback would not be safe"):
        RemoteUpgrades(Mock(data_dir=tmp_path), Mock(), Mock())


def test_the_last_release_reads_what_this_version_writes_on_trial():
    """If this fails, sites could not upgrade to this version. formats.py describes the two ways out."""
    formats.check_rollback_is_safe({"event log": 4, "device accounts": 1, "desired configuration": 1})


@pytest.mark.parametrize("version", ["0.3.0", "0.5.0", "0.5.0.post1+gabc", "0.6.0.dev1"])
def test_a_downgrade_stops_at_0_6_0(version):
    for accepted in ("0.6.0", "0.6", "0.6.0.post1+gabc", "0.10.0"):
        formats.check_downgrade_is_safe(accepted)
    with pytest.raises(RefusedError, match=r"the oldest version for it is 0\.6\.0"):
        formats.check_downgrade_is_safe(version)
