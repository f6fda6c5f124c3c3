"""Tests that `edge install` lets the service's user, and nobody else, read the edge's private files."""

import os
import re
import stat
import subprocess

import pytest

from tests.support.certificates import Authority
from tests.support.server import Machine
from tidegate_admin.fleet.accounts.password_file import set_password

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="changing a file's owner needs root")]

DYNAMIC_USER, MOSQUITTO, USERS = 61_234, 120, 100


@pytest.fixture
def machine(tmp_path):
    machine = Machine(tmp_path, systemd=False)
    machine.etc.mkdir(parents=True)
    (machine.root / "etc/passwd").write_text(f"root:x:0:0:::\nmosquitto:x:{MOSQUITTO}:{MOSQUITTO}:::\n")
    (machine.root / "etc/group").write_text(f"root:x:0:\nusers:x:{USERS}:anna\nmosquitto:x:{MOSQUITTO}:\n")
    return machine


def installed_groups(machine, settings):
    (machine.etc / "edge.toml").write_text(f'id = "mill"\nuplink = "mqtt://127.0.0.1:1"\n{settings}')
    machine.must("edge", "install")
    unit = (machine.root / "etc/systemd/system/tidegate-edge.service").read_text()
    return [int(one) for one in " ".join(re.findall(r"(?m)^SupplementaryGroups=(.*)", unit)).split()]


def may_read(machine, file, groups):
    user = {"user": DYNAMIC_USER, "group": DYNAMIC_USER, "extra_groups": groups}
    command = ["cat", file.relative_to(machine.root)]
    return not subprocess.run(command, cwd=machine.root, capture_output=True, check=False, **user).returncode


@pytest.mark.parametrize(
    ("owner", "mode"), [((0, 0), 0o600), ((0, 0), 0o660), ((0, USERS), 0o600), ((MOSQUITTO, MOSQUITTO), 0o600)]
)
def test_the_service_reads_a_private_password_file_also_after_a_change(machine, owner, mode):
    set_password(file := machine.etc / "passwords", "pump", "wet")
    os.chown(file, *owner)
    file.chmod(mode)
    groups = installed_groups(machine, f'password_file = "{file}"\n')
    set_password(file, "boiler", "hot")
    assert (may_read(machine, file, groups), may_read(machine, file, [USERS])) == (True, False)
    assert (0 in groups, MOSQUITTO in groups) == (False, MOSQUITTO in owner)
    assert (file.stat().st_uid, stat.S_IMODE(file.stat().st_mode)) == (owner[0], 0o640)


def test_the_service_reads_a_listeners_key_and_not_the_key_beside_it(machine):
    authority = Authority(machine.etc / "keys")
    own, other = authority.identity("mill"), authority.identity("other")
    authority.directory.chmod(0o700)
    files = f'tls_certificate = "{own.certificate}"\ntls_key = "{own.key}"\n'
    groups = installed_groups(machine, f'[[listeners]]\nlisten = "127.0.0.1:0"\ntls = true\n{files}')
    assert [may_read(machine, one, groups) for one in (own.certificate, own.key, other.key)] == [True, True, False]


def test_a_public_file_needs_no_group(machine):
    (file := machine.etc / "acl").write_text("topic read #\n")
    assert installed_groups(machine, f'acl_file = "{file}"\n') == []
    assert "tidegate" not in (machine.root / "etc/group").read_text()
