"""Tests that a bridge lets no site join a gateway that is full, and which sites count."""

import pytest

from tests.support.certificates import Authority
from tidegate_admin.trust.ca.authority import read_authority
from tidegate_bridge.sites.claims import claim
from tidegate_bridge.sites.join_settings import join_to_write
from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.enrolment.site_list import SiteList, SiteRecord
from tidegate_runtime.enrolment.tokens import nonce_of
from tidegate_wire import fleet_size
from tidegate_wire.errors import RefusedError


def test_a_full_gateway_takes_only_devices_and_new_machines_for_its_sites(tmp_path, monkeypatch):
    monkeypatch.setattr(fleet_size, "SITES_MAX", 3)
    signer, listed = read_authority(Authority(tmp_path).directory), SiteList()

    def record(kind, name, starts_s=1, key=None, **fields):
        statement = Statement(kind=kind, name=name, starts_s=starts_s, expires_s=9, **fields)
        return SiteRecord(statement, signer.state(statement), key)

    def join(name, starts_s=1, kind="join"):
        listed.add(join_to_write(listed, record(kind, name, starts_s, name, nonce=f"{name}{starts_s}"), None, 0))

    def ask(name):
        listed.add(claim(listed, "secret", name, name, now_s=0, has_reported=lambda _: False))

    listed.add(record("reusable", "", nonce=nonce_of("secret"), uses=10, approve=True))
    join("mill")
    join("mill/pump", kind="enrol")
    join("farm")
    listed.add(record("revoke", "farm"))
    ask("waiting")
    for way in (join, ask):
        with pytest.raises(RefusedError, match=r"new can't join, .* at most 3 sites, and this one has 3") as refusal:
            way("new")
        assert "tidegate site remove" in refusal.value.hint

    join("mill", starts_s=2)
    join("mill/valve", kind="enrol")
    ask("waiting")
    listed.add(record("remove", "farm"))
    ask("new")
    with pytest.raises(RefusedError, match="farm can't join"):
        join("farm", starts_s=2)
