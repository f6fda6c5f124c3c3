"""Tests the renewal of an expired certificate in the CA's folder."""

from datetime import UTC, datetime, timedelta

from tidegate_admin.ca.authority import issue, make_authority, read_certificates, renew_if_expired
from tidegate_runtime.enrolment.renewal import successors_in
from tidegate_runtime.enrolment.signing import read_key, read_pem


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
