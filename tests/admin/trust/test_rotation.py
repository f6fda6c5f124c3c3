"""Tests that a rotation of the CA's folder can be interrupted at every write, and what it leaves."""

import itertools
import shutil
import time
from contextlib import suppress
from datetime import datetime, timedelta
from types import SimpleNamespace

import pytest

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.trust.ca import authority as pki
from tidegate_admin.trust.ca import rotation as module
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.server.rotation import Rotation
from tidegate_runtime.enrolment.rotation import extended
from tidegate_runtime.enrolment.signing import Statement, read_key, read_pem
from tidegate_runtime.enrolment.site_list import SiteRecord, StoredSiteList
from tidegate_runtime.files import replace_file
from tidegate_runtime.tls.certificates import Certificate
from tidegate_wire.errors import ConfigError, RefusedError


@pytest.fixture
def directory(tmp_path):
    pki.make_authority(directory := tmp_path / "pki", days=400)
    pki.issue(directory, "core-1", hosts=["gw.example"], days=365, role="node")
    for name in ("anna", "gone"):
        pki.issue(directory, name, days=365, role="admin")
    revocation = Statement(kind="revoke", name="gone", starts_s=int(time.time()), expires_s=1)
    listed = StoredSiteList(CaFolder(directory).site_list)
    listed.add(SiteRecord(revocation, pki.read_authority(directory).state(revocation)))
    listed.save()
    return directory


def rotation_of(directory):
    return Rotation(directory, ServerLayout(directory.parent / "root"))


def issuers(directory):
    files = (CaFolder(directory).issued(name).certificate for name in ("core-1", "anna", "gone"))
    return [pki.read_certificates(file)[0].issuer.removeprefix(pki.CA_NAME) for file in files]


@pytest.mark.slow
def test_clients_change_at_once_servers_at_the_retirement_and_the_revoked_never(directory):
    assert [one.name for one in rotation_of(directory).introduce().dependents] == ["core-1", "anna"]
    assert issuers(directory) == ["", " 2", ""]
    rotation_of(directory).retire()
    assert issuers(directory) == [" 2", " 2", ""]


@pytest.mark.slow
def test_a_theft_during_the_overlap_replaces_the_new_ca_and_every_key(directory):
    rotation_of(directory).introduce()
    files = CaFolder(directory).issued("core-1")
    stolen = files.key.read_bytes()
    rotation_of(directory).retire(is_stolen=True)
    assert issuers(directory) == [" 3", " 3", ""]
    steps = module.FolderRotation(directory).steps
    assert extended([], [steps[0].old.main], [step.signed for step in steps]) == list(steps)
    assert files.key.read_bytes() != stolen
    assert read_key(files.key).public_key() == read_pem(files.certificate)[0].public_key()


@pytest.mark.slow
def test_a_key_on_another_drive_stays_there(directory, tmp_path):
    key = CaFolder(directory).ca.key
    key.symlink_to(shutil.move(key, tmp_path))
    rotation_of(directory).introduce()
    assert CaFolder(directory).next_ca.parent == tmp_path
    rotation_of(directory).retire()
    assert key.is_symlink()
    assert pki.read_authority(directory)


@pytest.mark.slow
def test_a_rotation_that_is_interrupted_at_any_write_is_completed_by_repeating_it(directory, tmp_path, monkeypatch):
    def run(copy):
        if rotation_of(copy).state != "retiring":
            rotation_of(copy).introduce()
        rotation_of(copy).retire()

    def write(*arguments, **options):
        if next(writes) == failing:
            raise KeyboardInterrupt
        replace_file(*arguments, **options)

    for patched in (module, pki):
        monkeypatch.setattr(patched, "replace_file", write)
    for failing in itertools.count():
        copy, writes = shutil.copytree(directory, tmp_path / str(failing)), itertools.count()
        try:
            run(copy)
            break
        except KeyboardInterrupt:
            run(copy)
        (new,) = read_pem(CaFolder(copy).ca.certificate)
        (revocation,) = StoredSiteList(CaFolder(copy).site_list).records.values()
        assert (pki.read_authority(copy).certificate, issuers(copy)) == (new, [" 2", " 2", ""])
        assert SiteRecord.decode(revocation, [new]).statement.name == "gone"
    assert failing > 20


def test_a_new_ca_starts_when_the_first_did(directory, monkeypatch):
    first, rotation = read_pem(CaFolder(directory).ca.certificate)[0], module.FolderRotation(directory)
    monkeypatch.setattr(module, "datetime", SimpleNamespace(now=lambda zone: datetime.now(zone) + timedelta(days=99)))
    rotation.begin()
    assert {Certificate.decode(der).starts for der in rotation.steps[0].new} == {first.not_valid_before_utc}


@pytest.mark.slow
def test_a_rotation_can_be_abandoned_wherever_it_was_interrupted(directory, tmp_path, monkeypatch):
    def write(*arguments, **options):
        if next(writes) == failing:
            raise KeyboardInterrupt
        replace_file(*arguments, **options)

    for patched in (module, pki):
        monkeypatch.setattr(patched, "replace_file", write)
    for failing in itertools.count(2):  # the second write begins the rotation
        copy, writes = shutil.copytree(directory, tmp_path / str(failing)), itertools.count()
        with suppress(KeyboardInterrupt):
            rotation_of(copy).introduce()
        CaFolder(copy).next_ca.unlink()
        with suppress(KeyboardInterrupt):
            rotation_of(copy).abandon()
        if next(writes) <= failing:
            break
        rotation_of(copy).abandon()
        assert pki.issue(copy, "bert", days=1)
        rotation_of(copy).introduce()
        rotation_of(copy).retire()
        assert issuers(copy) == [" 3", " 3", ""]
        for trusted in (CaFolder(copy).ca, CaFolder(copy).site_ca):
            assert [one.name[-1] for one in pki.read_certificates(trusted.certificate)] == ["3"]
    assert failing > 12


@pytest.mark.slow
def test_a_theft_replaces_the_ca_also_if_the_new_key_is_lost(directory):
    rotation_of(directory).introduce()
    CaFolder(directory).next_ca.unlink()
    rotation_of(directory).retire(is_stolen=True)
    assert issuers(directory) == [" 3", " 3", ""]
    assert len(read_pem(CaFolder(directory).ca.certificate)) == 1


def test_only_the_overlap_can_be_abandoned(directory):
    with pytest.raises(ConfigError, match="no rotation is under way"):
        rotation_of(directory).abandon()
    rotation = module.FolderRotation(directory)
    rotation.begin()
    rotation.retire(is_stolen=False)
    with pytest.raises(RefusedError, match="retired already"):
        rotation_of(directory).abandon()


@pytest.mark.slow
def test_a_bridge_keeps_its_early_start_when_a_theft_replaces_its_key(directory):
    first = read_pem(CaFolder(directory).ca.certificate)[0]
    files = pki.issue(directory, "bridge-1", hosts=["gw.example"], days=365, role="bridge")
    time.sleep(1)  # certificates count in seconds
    rotation_of(directory).retire(is_stolen=True)
    (bridge,) = pki.read_certificates(files.certificate)
    assert (bridge.issuer, bridge.starts) == (f"{pki.CA_NAME} 2", first.not_valid_before_utc)
