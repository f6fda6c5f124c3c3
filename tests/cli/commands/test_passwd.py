"""Tests `tidegate device password-file` as a process, and that mosquitto accepts the passwords that it sets."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.commands.tidegate import tidegate
from tests.e2e.terminal import Terminal
from tests.support.peers import require_peer
from tests.support.processes import mosquitto_broker
from tidegate_broker.password_file import parse_passwords

USAGE = 2


def set_password(file: Path, user: str, password: str) -> None:
    result = tidegate("device", "password-file", str(file), user, "--password-stdin", typed=f"{password}\n")
    assert (result.returncode, result.stderr) == (0, f"{user} has a new password in {file}\n")


@pytest.mark.peer("mosquitto_passwd")
def test_mosquitto_lets_in_whom_it_gave_a_password(tmp_path: Path) -> None:
    file = tmp_path / "passwords"
    subprocess.run([require_peer("mosquitto_passwd"), "-c", "-b", file, "old", "as before"], check=True, timeout=20)
    set_password(file, "ann", "zweites Paßwort")
    config = f"user root\npassword_file {file}"
    with mosquitto_broker(require_peer("mosquitto"), tmp_path, allow_anonymous=False, extra_config=config) as port:
        for user, password, is_right in (
            ("ann", "zweites Paßwort", True),
            ("ann", "as before", False),
            ("old", "as before", True),
        ):
            words = ["-p", str(port), "-t", "t", "-m", "x", "-u", user, "-P", password]
            publish = subprocess.run([require_peer("mosquitto_pub"), *words], capture_output=True, check=False)
            assert (publish.returncode == 0) is is_right, user


@pytest.mark.slow
def test_a_new_file_is_its_owners_and_an_old_one_stays_as_it_was(tmp_path: Path) -> None:
    file = tmp_path / "passwords"
    set_password(file, "ann", "x")
    assert file.stat().st_mode & 0o777 == 0o600
    file.chmod(0o640)
    set_password(file, "bob", "x")
    assert file.stat().st_mode & 0o777 == 0o640
    assert list(parse_passwords(file.read_text(), "passwords")) == ["ann", "bob"]
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.peer("tmux")
def test_the_password_is_asked_for_twice_and_not_shown(tmp_path: Path) -> None:
    file = tmp_path / "passwords"
    with Terminal(
        [sys.executable, "-m", "tidegate", "device", "password-file", str(file), "ann"], tmp_path, os.environ
    ) as terminal:
        terminal.wait_for("Password:")
        terminal.press("secret", "Enter")
        terminal.wait_for("Repeat for confirmation:")
        terminal.press("secret", "Enter")
        assert "secret" not in terminal.wait_for("ann has a new password")
        assert terminal.exit_code() == 0
    assert parse_passwords(file.read_text(), "passwords")["ann"].matches(b"secret")


def test_an_empty_password_is_refused(tmp_path: Path) -> None:
    result = tidegate("device", "password-file", str(tmp_path / "passwords"), "ann", "--password-stdin", typed="\n")
    assert (result.returncode, result.stderr.splitlines()[0]) == (USAGE, "error: an empty password lets everybody in")
    assert list(tmp_path.iterdir()) == []
