"""Tests when a bridge revokes the certificates that a site had before its latest token."""

from dataclasses import replace

import pytest

from tests.support.certificates import Authority
from tidegate_admin.trust.ca.authority import read_authority
from tidegate_bridge.sites.superseded import ALONE_S, SupersededCertificates
from tidegate_bridge.status.edge_roster import EdgeRoster
from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.enrolment.site_list import SiteList, SiteRecord
from tidegate_runtime.enrolment.tokens import REQUIRES_LOGIN, revoking_part
from tidegate_runtime.tls.identity import read_certificate
from tidegate_wire.uplink.status_report import StatusReport


@pytest.mark.parametrize(
    "obstacle", [{"online": False}, {"certificate_ends_ms": 1}, {"twin_address": "old"}, {"started_ms": 2}]
)
def test_the_new_edge_has_to_be_the_only_one_online(tmp_path, obstacle):
    authority, listed, roster = Authority(tmp_path / "pki"), SiteList(), EdgeRoster()
    shown, signer = read_certificate(authority.identity("mill").certificate), read_authority(authority.directory)
    starts_s, ends_ms = int(shown.starts.timestamp()), round(1000 * shown.ends.timestamp())
    nonce = f"00{revoking_part(signer, 'mill', starts_s)}{REQUIRES_LOGIN}"
    token = Statement(kind="join", name="mill", starts_s=starts_s, expires_s=1, nonce=nonce)
    listed.add(SiteRecord(token, signer.state(token), "key"))
    superseded = SupersededCertificates(roster)
    superseded.note(listed, shown, 0)
    report = StatusReport(edge="mill", online=True, started_ms=1, certificate_ends_ms=ends_ms)
    roster.note_written(report, 0)
    roster.note(replace(report, **obstacle), 0)
    assert superseded.due(1_000) == {}

    roster.note(report, 1_000)
    assert superseded.due(999 + ALONE_S) == {}
    signed = superseded.due(1_000 + ALONE_S)["mill"]
    listed.add(SiteRecord(Statement.verified(signed, [signer.certificate]), signed))
    assert (listed.revoked.has("mill", starts_s - 1), listed.is_revoked("mill")) == (True, False)
