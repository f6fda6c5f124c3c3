"""Tests which machine gets a site that is being replaced."""

import pytest

from tests.support.certificates import Authority
from tidegate_admin.trust.ca.authority import read_authority
from tidegate_bridge.sites.claims import NameTakenError, claim
from tidegate_runtime.enrolment.errors import TokenUnusableError
from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.enrolment.site_list import SiteList, SiteRecord
from tidegate_runtime.enrolment.tokens import REVOKED_TOKEN, nonce_of, token_id

EXPIRES_S = 1_000


class Gateway:
    """The operator's commands and a bridge's decisions, on a site list that is read again after each record."""

    def __init__(self, directory):
        self._signer, self.listed, self._now_s = read_authority(Authority(directory).directory), SiteList(), 0

    def add(self, record):
        lines, self.listed = [*self.listed.records.values(), record.encode()], SiteList()
        assert self.listed.add_unverified(lines) == 0

    def sign(self, kind, name="", key=None, **fields):
        self._now_s += 1
        statement = Statement(kind=kind, name=name, starts_s=self._now_s, expires_s=EXPIRES_S, **fields)
        self.add(record := SiteRecord(statement, self._signer.state(statement), key))
        return record

    def token(self, secret, *, approve=False):
        return self.sign("reusable", nonce=nonce_of(secret), uses=1, approve=approve)

    def replace(self):
        self.sign("revoke", "mill")
        return self.sign("replace", "mill", nonce=f"printed{self._now_s}")

    def ask(self, secret, key, now_s=0):
        """Return whether the machine is the site now."""
        self.add(claim(self.listed, secret, "mill", key, now_s=now_s, has_reported=lambda _: False))
        join = self.listed.joins.get(("mill", self.listed.joined.get("mill")))
        return join is not None and join.key == key


@pytest.fixture
def gateway(tmp_path):
    return Gateway(tmp_path)


@pytest.fixture
def approved(gateway):
    """The token with which the site has joined after an approval. The site is being replaced."""
    token = gateway.token("own", approve=True)
    gateway.ask("own", "old")
    gateway.sign("approve", "mill", nonce="old")
    gateway.replace()
    return token


def test_only_the_sites_own_token_replaces_it_however_often(gateway):
    gateway.token("own")
    gateway.token("other")
    assert gateway.ask("own", "first")
    for key in ("second", "third"):
        gateway.replace()
        with pytest.raises(NameTakenError, match="has not joined with this token"):
            gateway.ask("other", "stranger")
        assert gateway.ask("own", key)


@pytest.mark.parametrize("had_image", [False, True])
def test_a_site_that_has_joined_with_a_one_time_token_takes_no_reusable_one(gateway, had_image):
    gateway.token("image")
    if had_image:
        gateway.ask("image", "first")
        gateway.sign("revoke", "mill")
    gateway.sign("join", "mill", "second", nonce="one-time")
    gateway.replace()
    with pytest.raises(NameTakenError):
        gateway.ask("image", "third")


@pytest.mark.usefixtures("approved")
def test_a_replacement_waits_for_approval_also_after_its_expiry(gateway):
    assert [gateway.ask("own", "new"), gateway.ask("own", "new")] == [False, False]
    assert (gateway.listed.waiting(), gateway.listed.site_count) == ({"mill": "new"}, 1)
    with pytest.raises(NameTakenError, match="another machine"):
        gateway.ask("own", "later")
    gateway.sign("approve", "mill", nonce="new")
    assert (gateway.ask("own", "new", now_s=2 * EXPIRES_S), gateway.listed.waiting()) == (True, {})


@pytest.mark.usefixtures("approved")
@pytest.mark.parametrize("is_approved", [False, True])
def test_a_further_site_replace_rejects_the_machine_that_waits(gateway, is_approved):
    gateway.ask("own", "stranger")
    if is_approved:
        gateway.sign("approve", "mill", nonce="stranger")
    gateway.replace()
    with pytest.raises(TokenUnusableError, match="revoked as mill"):
        gateway.ask("own", "stranger")
    assert (gateway.ask("own", "new"), gateway.listed.waiting()) == (False, {"mill": "new"})


def test_a_revoked_token_rejects_the_machine_that_waits(gateway, approved):
    gateway.ask("own", "new")
    gateway.sign("revoke", REVOKED_TOKEN + token_id(approved.statement))
    with pytest.raises(TokenUnusableError, match="is revoked"):
        gateway.ask("own", "new")
    assert gateway.listed.waiting() == {}


@pytest.mark.usefixtures("approved")
def test_a_machine_that_an_earlier_release_has_admitted_without_approval_stays_the_site(gateway):
    gateway.add(gateway.listed.open_replacement("mill", 0)._replace(key="new"))
    assert (gateway.ask("own", "new"), gateway.listed.is_revoked("mill")) == (True, False)
