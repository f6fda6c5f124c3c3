"""Tests what `tidegate doctor` reports about an edge's password_file and acl_file."""

from pathlib import Path

from tidegate_admin.observe.doctor.checks import checks, make_plan
from tidegate_admin.observe.doctor.findings import EXIT_SETTINGS, CheckResult
from tidegate_admin.observe.doctor.start import judge_accounts
from tidegate_broker.password_file import PasswordHash


def test_files_that_do_files_that_others_read_and_files_with_mistakes(tmp_path: Path) -> None:
    passwords, acl = tmp_path / "passwords", tmp_path / "acl"
    passwords.write_text(f"ann:{PasswordHash.of(b'x', bytes(12), 1)}\n")
    acl.write_text("topic read #\n")
    passwords.chmod(0o640)
    assert judge_accounts(passwords, acl).verdict is CheckResult.OK
    passwords.chmod(0o644)
    readable = judge_accounts(passwords, None)
    assert readable.verdict is CheckResult.WARNING
    assert str(passwords) in readable.remedy
    acl.write_text("topic reed #\n")
    broken = judge_accounts(passwords, acl)
    assert (broken.verdict, broken.exit_code) == (CheckResult.FAILED, EXIT_SETTINGS)
    assert "acl, line 1" in broken.found


def test_an_edges_port_beyond_loopback_is_not_warned_of_because_devices_must_log_in() -> None:
    plan = make_plan("edge", {"listen": "0.0.0.0:0"})
    (port,) = [check for check in checks(plan) if check.doing.startswith("trying port")]
    assert [finding.verdict for finding in port.run()] == [CheckResult.OK]
