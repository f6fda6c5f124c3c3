"""Tests what `status` and the monitor learn from the CA's folder."""

import time

import pytest

from tests.admin.observe.states import NOW_MS, NOW_S, last_will, report, status_report
from tidegate_admin.fleet.sites.sync import starts_now_s
from tidegate_admin.observe.state.ca_folder import CaFolderReader
from tidegate_admin.observe.state.model import CaFolderView, Difference
from tidegate_admin.observe.state.tracker import FeedState
from tidegate_admin.trust.ca.authority import make_authority, read_authority
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_admin.trust.ca.rotation import FolderRotation
from tidegate_runtime.desired.account_history import AccountHistory
from tidegate_runtime.desired.progress import State
from tidegate_runtime.desired.records import Subject
from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.enrolment.site_list import SiteRecord, StoredSiteList
from tidegate_wire.uplink.device_accounts import Account, digest_of

PUMP = {"pump": Account(deny=("#",))}
BOTH = PUMP | {"boiler": Account()}


def alerts(reader, *payloads, differences=()):
    state = FeedState("core:9092", NOW_MS)
    state.connected("c", (), NOW_MS)
    state.ca_folder, state.differences = reader.read(), differences
    for payload in payloads:
        report(state, payload, NOW_MS)
    return [(alert.kind, alert.hint) for alert in state.snapshot(NOW_MS, NOW_S).alerts]


def site(name, accounts):
    return status_report(name, accounts="present" if accounts else "none", accounts_digest=digest_of(accounts))


@pytest.mark.parametrize(
    ("saved", "at_site", "kind"),
    [(PUMP, {}, "no accounts"), (BOTH, PUMP, "accounts differ"), ({}, PUMP, "accounts differ")],
)
def test_a_site_needs_attention_until_it_has_the_accounts_of_the_folder(tmp_path, saved, at_site, kind):
    inventory, reader = Inventory(tmp_path), CaFolderReader(tmp_path)
    inventory.save_accounts("plant", at_site)
    inventory.save_accounts("plant", saved)
    assert alerts(reader, site("plant", at_site)) == [(kind, "Run `tidegate device sync plant`.")]
    assert alerts(reader, site("plant", saved)) == []
    inventory.save_accounts("plant", at_site)
    assert alerts(reader, site("plant", at_site)) == []


def test_a_sync_is_not_advised_for_a_site_whose_accounts_may_be_newer(tmp_path):
    inventory, reader = Inventory(tmp_path), CaFolderReader(tmp_path)
    inventory.save_accounts("plant", PUMP)
    inventory.confirm_accounts("plant", digest_of(PUMP))
    newer = Difference("plant", Subject.ACCOUNTS, State.NEWER, "", f"{digest_of(PUMP)}@1")
    ((kind, hint),) = alerts(reader, site("plant", BOTH), differences=[newer])
    assert (kind, "`tidegate device adopt plant`" in hint, "sync" in hint) == ("accounts newer", True, False)


def test_a_site_that_the_gateway_is_bringing_in_line_needs_attention_only_if_the_gateway_lacks_the_folders_accounts(
    tmp_path,
):
    Inventory(tmp_path).save_accounts("plant", BOTH)
    for aim, kinds in ((BOTH, []), ({}, ["accounts differ"])):
        working = Difference("plant", Subject.ACCOUNTS, State.WORKING, "", f"{digest_of(aim)}@1")
        assert [
            kind for kind, _ in alerts(CaFolderReader(tmp_path), site("plant", PUMP), differences=[working])
        ] == kinds


@pytest.mark.parametrize(("count", "lines"), [(2, 2), (9, 1)])
def test_sites_that_a_stopped_rollout_has_not_reached_need_attention(tmp_path, count, lines):
    names = [f"site-{number}" for number in range(count)]
    stopped = [Difference(name, Subject.VERSION, State.STOPPED, "the rollout stopped at a", "") for name in names]
    found = alerts(CaFolderReader(tmp_path), *map(status_report, names), differences=stopped)
    assert [kind for kind, _ in found] == ["version stopped"] * lines


def test_an_earlier_digest_is_older_only_if_the_site_has_not_returned_to_it():
    history = AccountHistory().followed_by({}, PUMP, 1_000).followed_by(PUMP, BOTH, 2_000)
    pump = digest_of(PUMP)
    assert [history.is_older(pump, changed_ms) for changed_ms in (0, 1_001, 2_500)] == [True, True, False]
    assert [history.confirmed().is_older(pump, changed_ms) for changed_ms in (0, 1_001)] == [False, True]
    assert not history.is_older(digest_of({"other": Account()}), 1)
    removal = history.confirmed().followed_by(BOTH, PUMP, 5)  # the clock was set back
    assert (removal.is_older(digest_of(BOTH)), removal.removed, removal.confirmed().removed) == (True, ("boiler",), ())


def test_many_sites_make_one_line(tmp_path):
    for name in "ab":
        Inventory(tmp_path).save_accounts(name, PUMP)
    assert alerts(CaFolderReader(tmp_path), site("a", {}), site("b", {})) == [
        ("no accounts", "Run `tidegate device sync`.")
    ]


def test_only_online_sites_of_the_folder_that_report_a_digest_are_compared(tmp_path):
    for name in ("old", "offline"):
        Inventory(tmp_path).save_accounts(name, PUMP)
    payloads = status_report("old", accounts="present"), site("other", BOTH), site("offline", {}), last_will("offline")
    assert [kind for kind, _ in alerts(CaFolderReader(tmp_path), *payloads)] == ["offline"]


def test_a_damaged_file_is_reported_and_hides_no_other_site(tmp_path):
    Inventory(tmp_path).save_accounts("b", PUMP)
    (tmp_path / "accounts" / "a.json").write_text("{")
    assert {kind for kind, _ in alerts(CaFolderReader(tmp_path), site("b", {}))} == {"unreadable", "no accounts"}
    assert alerts(CaFolderReader(tmp_path / "elsewhere"), site("b", {})) == []


@pytest.mark.parametrize(("revoked_ms", "is_revoked"), [(NOW_MS - 1_000, True), (NOW_MS - 3_600_000, False)])
def test_an_offline_site_is_called_revoked_unless_it_has_been_online_since(revoked_ms, is_revoked):
    state = FeedState("core:9092", NOW_MS)
    state.connected("c", (), NOW_MS)
    state.ca_folder = CaFolderView(revoked_ms={"plant": revoked_ms})
    report(state, last_will("plant"), NOW_MS)
    (alert,) = state.snapshot(NOW_MS, NOW_S).alerts
    assert ("plant is revoked, and has been offline" in alert.text) == is_revoked
    assert ("site replace plant" in alert.hint) == is_revoked


def test_the_time_of_a_revocation_is_read_from_the_site_list(tmp_path):
    make_authority(tmp_path)
    reader, began_s = CaFolderReader(tmp_path), int(time.time())
    assert reader.read() == CaFolderView()
    statement = Statement(kind="revoke", name="plant", starts_s=starts_now_s(), expires_s=began_s + 60)
    site_list = StoredSiteList(CaFolder(tmp_path).site_list)
    site_list.add(SiteRecord(statement, read_authority(tmp_path).state(statement)))
    site_list.save()
    assert began_s <= reader.read().revoked_ms["plant"] / 1000 <= time.time()


def test_an_unfinished_retirement_of_the_old_ca_needs_attention(tmp_path):
    make_authority(tmp_path)
    reader, rotation = CaFolderReader(tmp_path), FolderRotation(tmp_path)
    rotation.begin()
    assert alerts(reader) == []
    rotation.retire(is_stolen=False)
    assert alerts(reader) == [("retiring", "If it was interrupted, run `sudo tidegate pki rotate --retire` again.")]
    rotation.update_files()
    rotation.finish()
    assert alerts(reader) == []
