"""Tests what `tidegate doctor` reports about certificates, and about ports without TLS."""

from pathlib import Path

import pytest

from tests.support.certificates import Authority
from tidegate_admin.observe.doctor.findings import CheckResult
from tidegate_admin.observe.doctor.tls import judge_exposure, judge_identity
from tidegate_runtime.address import Address
from tidegate_runtime.tls.identity import TlsIdentity


def test_a_certificate_that_is_bad_or_out_of_date_fails_and_one_that_ends_soon_warns(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    soon, late = authority.identity("soon", age_days=10), authority.identity("late", age_days=31)
    assert judge_identity(soon).verdict is CheckResult.WARNING
    assert judge_identity(late).verdict is CheckResult.FAILED
    mixed = judge_identity(TlsIdentity(soon.certificate, late.key, soon.authorities))
    assert mixed.verdict is CheckResult.FAILED
    assert "is not the key of" in mixed.found


@pytest.mark.parametrize(("host", "warns"), [("127.0.0.1", False), ("::1", False), ("0.0.0.0", True), ("core-1", True)])
def test_a_port_that_others_reach_without_tls_is_warned_of(host: str, warns: bool) -> None:
    assert (judge_exposure(Address(host, 9092)) is not None) == warns
