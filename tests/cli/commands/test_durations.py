"""Every duration among the options takes units, and each lifetime is --expires."""

import re
import time

import pytest

from tests.cli.commands.tidegate import in_process
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.trust.ca.authority import make_authority
from tidegate_cli.commands.reference import commands
from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.tls.identity import read_certificate
from tidegate_wire.errors import UnreachableError


@pytest.fixture(scope="module")
def known():
    return {" ".join(words[1:]): command for words, command in commands()}


@pytest.fixture
def pki(tmp_path):
    make_authority(tmp_path / "pki")
    SiteRegistry(tmp_path / "pki").open(join="127.0.0.1:1", uplink="mqtts://127.0.0.1:1")
    assert in_process("site", "add", "mill", f"--dir={tmp_path / 'pki'}").exit_code == 0
    return tmp_path / "pki"


def test_no_option_in_the_help_takes_a_time_only_as_a_number(known):
    options = [(name, one) for name, command in known.items() for one in command.params]
    timed = [(name, one) for name, one in options if re.search(r"(^-|-)-?(wait|timeout|seconds|outage)$", one.opts[0])]
    assert len(timed) > 25
    assert [(name, one.opts) for name, one in timed if not one.is_flag and one.metavar != "DURATION"] == []


@pytest.mark.parametrize(("given", "wait_s"), [("10m", 600), ("90", 90), ("0s", 0)])
def test_wait_takes_a_unit(known, given, wait_s):
    with known["config apply"].make_context("apply", ["fleet.toml", "--wait", given]) as context:
        assert context.params["wait"] == wait_s


@pytest.mark.parametrize(
    ("line", "hours"),
    [
        ("site add shop", 24),
        ("site add shop --expires 3d", 72),
        ("device enrol mill/pump --expires 90m", 1.5),
    ],
)
def test_a_token_expires_as_asked(pki, line, hours):
    before_s = int(time.time())
    token = in_process(*line.split(), f"--dir={pki}").stdout.split()[-1].removeprefix("pump:")
    assert before_s <= Statement.unverified(token).expires_s - hours * 3_600 <= time.time()


@pytest.mark.parametrize(
    ("line", "file"),
    [
        ("pki issue app --expires 2w", "app.crt"),
        ("device issue {} --expires 2w", "sites/mill/pump.crt"),
    ],
)
def test_a_certificate_expires_as_asked(pki, line, file):
    (devices := pki.parent / "devices.csv").write_text("site,device\nmill,pump\n")
    assert in_process(*line.format(devices).split(), f"--dir={pki}").exit_code == 0
    assert round((read_certificate(pki / file).ends.timestamp() - time.time()) / 86_400) == 14


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("site add shop --expires 3", "'3' is not a duration"),
        ("site add shop --expires 2y", "at most 365d"),
        ("site add mill/pump", "mill/pump"),
        ("pki issue app --expires 6m", "at least 1d"),
        ("device revoke mill", "names no device"),
        ("server revoke mill", "mill is a site"),
        ("server revoke mill/pump", "mill/pump is a device"),
        ("server revoke core-1x", "such as core-2"),
    ],
)
def test_a_mistake_changes_nothing(pki, line, reason):
    before = sorted(pki.rglob("*"))
    done = in_process(*line.split(), f"--dir={pki}")
    assert (done.exit_code, reason in done.stderr, sorted(pki.rglob("*"))) == (2, True, before), done.stderr


def test_a_listed_device_whose_certificate_is_revoked_is_named(pki):
    (devices := pki.parent / "devices.csv").write_text("site,device\nmill,pump\n")
    issue = ("device", "issue", str(devices), f"--dir={pki}")
    assert "revoked" not in in_process(*issue).stderr
    with pytest.raises(UnreachableError, match="not locked out yet"):
        SiteRegistry(pki, pauses_s=()).revoke("mill/pump", remove=False, force=False)
    assert "the certificate of mill/pump is revoked" in in_process(*issue).stderr
