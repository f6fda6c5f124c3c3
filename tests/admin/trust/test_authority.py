"""Tests the start times and the renewal of certificates in the CA's folder."""

from datetime import UTC, datetime, timedelta

from tidegate_admin.trust.ca.authority import (
    issue,
    issue_for_device,
    make_authority,
    read_authority,
    read_certificates,
    renew_if_expired,
)
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_runtime.enrolment.renewal import successors_in
from tidegate_runtime.enrolment.signing import Signer, Statement, pem, read_key, read_pem
from tidegate_runtime.enrolment.site_list import SiteRecord, StoredSiteList


def test_an_expired_certificate_is_renewed_for_the_same_key_and_start(tmp_path):
    make_authority(tmp_path)
    long_ago = datetime.now(UTC) - timedelta(days=900)
    files = issue(tmp_path, "core-1", hosts=["gw.example"], days=365, starts=long_ago, role="node")
    (before,) = read_certificates(files.certificate)
    assert [renew_if_expired(tmp_path, "core-1") for _ in range(2)] == [True, False]
    (after,) = read_certificates(files.certificate)
    assert (after.starts, after.hosts, after.role) == (before.starts, ("gw.example",), "node")
    assert (after.ends - datetime.now(UTC)).days == 364
    assert read_pem(files.certificate)[0].public_key() == read_key(files.key).public_key()
    assert successors_in(files.certificate)


def test_what_a_site_verifies_starts_with_the_ca_or_after_its_revocation(tmp_path):
    folder, now = CaFolder(tmp_path), datetime.now(UTC).replace(microsecond=0)
    began, revoked = now - timedelta(days=900), now - timedelta(days=40)
    ca = Signer.new("Tidegate authority", starts=began, ends=now + timedelta(days=900))
    folder.ca.certificate.write_bytes(pem(ca.certificate))
    folder.ca.key.write_bytes(pem(ca.key))

    def starts(*, renew):
        bridge = issue(tmp_path, "bridge-1", hosts=["gw.example"], days=365, role="bridge", renew=renew)
        issue_for_device(read_authority(tmp_path), tmp_path, "plant", "pump", days=365)
        facts = [read_certificates(one.certificate)[0] for one in (bridge, folder.device("plant", "pump"))]
        assert {(one.ends - now).days for one in facts} == {365}
        return {one.starts for one in facts}

    assert starts(renew=False) == {began}
    listed = StoredSiteList(folder.site_list)
    for kind, name in (("revoke", "bridge-1"), ("remove", "plant")):
        statement = Statement(kind=kind, name=name, starts_s=int(revoked.timestamp()), expires_s=1)
        listed.add(SiteRecord(statement, ca.state(statement)))
    listed.save()
    assert starts(renew=True) == {revoked + timedelta(seconds=1)}
