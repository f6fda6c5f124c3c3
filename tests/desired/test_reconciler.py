"""Tests single rules of the desired state, with model edges."""

from dataclasses import replace

import pytest

from tests.desired.model_edge import BAD_SETTING, Card
from tests.desired.model_gateway import ModelGateway, will_of
from tidegate_admin.fleet.accounts.changes import Target
from tidegate_admin.fleet.desired.folder_records import AccountChange
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_runtime.desired.declarations import DeclaredVersion, Layer, Waves, id_at
from tidegate_runtime.desired.lease import EXPIRES_MS, HELD_MS, RENEW_MS, Lease
from tidegate_runtime.desired.progress import State
from tidegate_runtime.desired.reconciler import SITES_AT_ONCE, Reconciler
from tidegate_runtime.desired.scope import EVERY_SITE, Match, Scope
from tidegate_runtime.desired.state import DesiredState
from tidegate_wire.uplink.desired_config import Document
from tidegate_wire.uplink.device_accounts import Account
from tidegate_wire.uplink.json_fields import UplinkMessageError, to_json
from tidegate_wire.uplink.status_report import StatusReport
from tidegate_wire.uplink.upgrade import UpgradeReport, is_later

HOUR_MS, YEAR_MS = 3_600_000, 365 * 86_400_000
LTE = Scope(matches=(Match(labels={"link": frozenset(["lte"])}),))


@pytest.fixture
def gateway(tmp_path, monkeypatch):
    gateway = ModelGateway(tmp_path, monkeypatch)
    for name in "abcd":
        gateway.join(name)
    gateway.run(10_000)
    return gateway


def add(gateway, name, **options):
    target = Target(name, options.pop("labels", ()))
    gateway.change_accounts(lambda editor: editor.add(target, Account(), **options or {"has_certificate": True}))


def remove(gateway, name):
    gateway.change_accounts(lambda editor: editor.remove(Target(name)))


def states(gateway, subject):
    return [gateway.track(name, subject).state for name in gateway.edges]


@pytest.mark.parametrize("reports_change_time", [True, False])
def test_a_restored_server_pushes_nothing_older_over_what_sites_have(gateway, tmp_path, reports_change_time):
    edge = gateway.edges["a"]
    edge.reports_change_time = reports_change_time
    gateway.apply(EVERY_SITE, [Layer({"number": 1})])
    gateway.upgrade(EVERY_SITE, "3.0")
    add(gateway, "a/kept")
    gateway.run(HOUR_MS)
    add(gateway, "a/stolen")
    gateway.run(HOUR_MS)
    backup = gateway.back_up(tmp_path / "backup")
    gateway.apply(EVERY_SITE, [Layer({"number": 2})])
    gateway.upgrade(EVERY_SITE, "2.0")  # a downgrade is newer state too
    remove(gateway, "a/stolen")  # the site returns to a digest that the backup knows as an earlier one
    gateway.run(HOUR_MS)
    card = edge.card
    assert (card.document.settings, card.version, set(card.accounts)) == ({"number": 2}, "2.0", {"kept"})

    gateway.restore(backup, with_later_folder=False)
    gateway.publish(everything=True)
    gateway.run(YEAR_MS)
    assert edge.card == card
    assert [track.state for _, track in gateway.reconciler.progress["a"].differences()] == [State.NEWER] * 3

    add(gateway, "a/later")  # the operator's own change still arrives, and revives nothing
    gateway.run(HOUR_MS)
    assert set(edge.card.accounts) == {"kept", "later"}
    gateway.overwrite_accounts()
    gateway.apply(EVERY_SITE, [Layer({"number": 3})])
    gateway.run(HOUR_MS)
    assert (set(edge.card.accounts), edge.card.document.settings) == ({"kept", "later", "stolen"}, {"number": 3})


def test_a_rolled_back_folder_changes_no_site(gateway, tmp_path):
    gateway.apply(LTE, [Layer({"metered": True})])
    gateway.label("a", {"link": "fibre"})
    add(gateway, "a/old")
    gateway.run(HOUR_MS)
    folder, _ = gateway.back_up(tmp_path / "backup")
    gateway.label("a", {"link": "lte"})
    remove(gateway, "a/old")
    gateway.run(HOUR_MS)
    card = gateway.edges["a"].card
    gateway.restore((folder, gateway.streams), with_later_folder=False)
    gateway.publish(everything=True)
    gateway.run(HOUR_MS)
    assert (gateway.edges["a"].card, card.accounts, card.document.settings) == (card, {}, {"metered": True})
    assert gateway.reconciler.desired.labels["a"].labels == {"link": "lte"}


def test_a_failure_stops_the_waves_and_a_new_card_still_gets_what_its_site_had(gateway):
    gateway.apply(EVERY_SITE, [Layer({"number": 1})])
    gateway.upgrade(EVERY_SITE, "2.0")
    gateway.run(HOUR_MS)
    gateway.apply(EVERY_SITE, [Layer({BAD_SETTING: 1})], Waves(1, 600))
    gateway.upgrade(EVERY_SITE, "2.13", Waves(1, 3_600, failures_max=1))
    gateway.run(HOUR_MS)
    for name in "ad":
        gateway.edges[name].restart(gateway.now_ms, Card())
    gateway.run(YEAR_MS)
    assert states(gateway, "settings") == [State.ROLLED_BACK, *[State.STOPPED] * 3]
    assert states(gateway, "version") == [*[State.ROLLED_BACK] * 2, *[State.STOPPED] * 2]
    assert {(edge.card.version, edge.card.document.settings["number"]) for edge in gateway.edges.values()} == {
        ("2.0", 1)
    }
    assert sum(BAD_SETTING in getattr(one, "settings", ()) for one in gateway.edges["a"].trials) == 1


@pytest.mark.parametrize("how", ["rolls back", "is cut off"])
def test_a_rollout_stays_stopped_when_the_site_that_failed_leaves_it(gateway, how):
    gateway.apply(EVERY_SITE, [Layer({BAD_SETTING: 1})], Waves(1, 600))
    gateway.run(10_000)
    gateway.set_online("a", online=how == "rolls back")
    gateway.run(HOUR_MS)
    gateway.apply(Scope(frozenset("a")), [Layer({"number": 1})])
    gateway.run(HOUR_MS)
    gateway.restart_bridge()
    gateway.run(HOUR_MS)
    assert states(gateway, "settings")[1:] == [State.STOPPED] * 3
    assert not any(gateway.edges[name].trials for name in "bcd")


def test_sites_that_return_together_still_go_in_waves(gateway):
    for name in gateway.edges:
        gateway.set_online(name, online=False)
    gateway.run(10_000)
    gateway.upgrade(EVERY_SITE, "2.0", Waves(2, 3_600))
    gateway.run(YEAR_MS)
    assert (states(gateway, "version"), gateway.sent) == ([State.OFFLINE] * 4, [])
    for name in gateway.edges:
        gateway.set_online(name, online=True)
    running = []
    for _ in range(60):
        gateway.run(10_000)
        running.append(sum(edge.card.upgrade.is_running for edge in gateway.edges.values()))
    assert (max(running), states(gateway, "version")) == (2, [State.IN_SYNC] * 4)


def test_a_site_that_a_change_has_cut_off_stops_the_rollout_until_it_is_back(gateway):
    gateway.apply(EVERY_SITE, [Layer({"number": 1})], Waves(1, 600))
    gateway.run(10_000)
    gateway.set_online("a", online=False)
    gateway.run(YEAR_MS)
    assert states(gateway, "settings") == [State.OVERDUE, *[State.STOPPED] * 3]
    gateway.set_online("a", online=True)
    gateway.run(HOUR_MS)
    assert states(gateway, "settings") == [State.IN_SYNC] * 4


def test_the_last_will_of_a_version_on_trial_does_not_count_as_an_upgrade(gateway):
    gateway.upgrade(EVERY_SITE, "2.0", Waves(1, 3_600))
    gateway.run(120_000)
    edge = gateway.edges["a"]
    assert edge.is_installing
    edge.card, edge.upgrade_step_ms = replace(edge.card, version="2.0"), gateway.now_ms + YEAR_MS
    gateway.set_online("a", online=False)
    gateway.run(10_000)
    gateway.restart_bridge()
    gateway.run(2 * HOUR_MS)
    assert states(gateway, "version") == [State.OVERDUE, *[State.STOPPED] * 3]


def test_a_new_card_gets_its_accounts_before_a_trial_can_delay_them(gateway):
    gateway.apply(EVERY_SITE, [Layer({"number": 1})])
    add(gateway, "a/pump")
    gateway.run(HOUR_MS)
    (edge := gateway.edges["a"]).restart(gateway.now_ms, Card())
    gateway.run(20_000)
    assert (set(edge.card.accounts), edge.trial_ends_ms is not None) == ({"pump"}, True)


@pytest.mark.parametrize(("is_timed", "is_replaced", "names"), [(1, 0, {"pump"}), (0, 1, {"pump"}), (0, 0, set())])
def test_an_edge_that_requires_a_login_and_has_no_accounts_is_new_only_if_that_is_known(
    gateway, is_timed, is_replaced, names
):
    (edge := gateway.edges["a"]).reports_change_time = is_timed
    add(gateway, "a/pump")
    gateway.run(HOUR_MS)
    gateway.publish({"a": AccountChange(is_replacement=bool(is_replaced))})
    gateway.run(HOUR_MS)
    edge.restart(gateway.now_ms, Card(requires_login=True))
    gateway.run(HOUR_MS)
    assert set(edge.card.accounts) == names


def test_accounts_of_many_pages_arrive_in_one_attempt(gateway):
    accounts = {f"pump-{number}": Account(deny=("x" * 9_000,)) for number in range(8)}
    gateway.inventory().save_accounts("a", accounts)
    gateway.publish()
    gateway.run(20_000)
    assert (gateway.edges["a"].card.accounts, gateway.track("a", "accounts").state) == (accounts, State.IN_SYNC)


def test_a_metered_site_and_a_later_image_are_left_alone(gateway):
    gateway.upgrade(EVERY_SITE, "2.0")
    gateway.join("metered", metered=True)
    gateway.join("later").card = Card(version="2.1")
    gateway.run(HOUR_MS)
    assert states(gateway, "version")[-2:] == [State.LEFT_OUT, State.NEWER]
    assert not {command.edge for command in gateway.sent} & {"metered", "later"}


def test_a_document_that_a_site_shows_is_never_given_to_its_next_edge(gateway):
    gateway.apply(EVERY_SITE, [Layer({"number": 1})])
    gateway.run(HOUR_MS)
    edge = gateway.edges["a"]
    edge.card = replace(edge.card, document=Document(version=99, settings={"uplink": "mqtt://thief"}))
    gateway.run(HOUR_MS)
    assert gateway.track("a", "settings").state is State.NEWER
    edge.restart(gateway.now_ms, Card())
    gateway.run(HOUR_MS)
    assert edge.card.document.settings == {"number": 1}


def test_an_offline_site_gets_more_changes_than_the_history_holds(gateway):
    add(gateway, "a/first")
    gateway.run(HOUR_MS)
    gateway.set_online("a", online=False)
    for number in range(70):
        add(gateway, f"a/pump-{number}")
    gateway.set_online("a", online=True)
    gateway.run(HOUR_MS)
    assert len(gateway.edges["a"].card.accounts) == 71
    add(gateway, "a/last")
    gateway.run(HOUR_MS)
    assert gateway.sent[-1].payload == b'{"accounts":{"last":{}}}'


def test_a_later_site_is_reported_until_it_has_a_password_of_its_own_or_is_excused(gateway):
    gateway.label("a", {"link": "lte"})
    add(gateway, "meter", labels=["link=lte"], password=b"")
    for name in ("late", "excused"):
        gateway.join(name, {"link": "lte"})
    gateway.run(HOUR_MS)
    assert gateway.track("late", "accounts").reason.startswith("it has no password for meter")
    add(gateway, "late/meter", password=b"secret")
    remove(gateway, "excused/meter")
    gateway.run(HOUR_MS)
    assert [gateway.track(name, "accounts").state for name in ("a", "late", "excused")] == [State.IN_SYNC] * 3


def test_the_configurations_of_version_030_become_declarations_until_their_site_is_removed(gateway):
    sites = {name: [Document(version=4, settings={"number": 4}).to_fields()] for name in "ab"}
    (gateway.folder / "configurations.json").write_bytes(to_json({"format": 1, "sites": sites}))
    Inventory(gateway.folder).forget("b")
    gateway.publish()
    gateway.run(HOUR_MS)
    assert [gateway.edges[name].card.document for name in "ab"] == [
        Document(version=4, settings={"number": 4}),
        Document(),
    ]


def test_an_unreadable_declaration_keeps_earlier_ones_from_being_sent(gateway):
    gateway.apply(EVERY_SITE, [Layer({"number": 1})])
    with pytest.raises(UplinkMessageError):
        gateway.reconciler.desired.take(f"settings/{id_at(gateway.now_ms + 1)}/0/1", b"{")
    gateway.run(HOUR_MS)
    assert (states(gateway, "settings"), gateway.sent) == ([State.UNABLE] * 4, [])
    gateway.apply(EVERY_SITE, [Layer({"number": 2})])
    gateway.run(HOUR_MS)
    assert states(gateway, "settings") == [State.IN_SYNC] * 4


def test_a_large_declaration_counts_only_when_all_its_parts_are_there(gateway):
    small = gateway.apply(EVERY_SITE, [])
    large = replace(
        small, id=id_at(gateway.now_ms + 1), sites={f"s{n}": Layer({"local": ["ü" * 99]}) for n in range(2_000)}
    )
    state, (*first, last) = DesiredState(), large.records().items()
    for key, value in first:
        state.take(key, value)
    assert (len(first) > 1, state.declarations) == (True, {})
    state.take(*last)
    assert state.declarations == {large.id: large}


def test_superseded_declarations_are_deleted(gateway):
    for _ in range(3):
        gateway.apply(LTE, [])
        for name in "ab":
            gateway.apply(Scope(frozenset(name)), [])
    assert len(gateway.reconciler.desired.declarations) == 3
    gateway.apply(EVERY_SITE, [])
    assert len(gateway.reconciler.desired.declarations) == len(Inventory(gateway.folder).declarations()) == 1


def test_one_bridge_acts_at_a_time():
    one, other = leases = Lease("one", 1), Lease("other", 1)

    def claim(now_ms, *claimants):
        for new in [found for lease in claimants if (found := lease.claim(now_ms))]:
            for lease in leases:
                lease.take(new, now_ms)
        return [lease.is_held(now_ms) for lease in leases]

    assert claim(0, one, other) == claim(RENEW_MS, other, one) == [True, False]
    assert claim(RENEW_MS + HELD_MS, other) == [False, False]
    assert claim(RENEW_MS + EXPIRES_MS, other, one) == [False, True]


def test_versions_are_ordered():
    versions = ["0.3.0.dev1", "0.3.0rc1", "0.3", "0.3.0.post17+abc", "0.3.1", "0.10.0", "1.0"]
    assert [[is_later(one, other) for other in versions] for one in versions] == [
        [row > column for column in range(len(versions))] for row in range(len(versions))
    ]


def test_an_overwrite_in_a_backup_does_not_revive_an_account_that_was_removed_later(gateway, tmp_path):
    add(gateway, "a/kept")
    add(gateway, "a/stolen")
    gateway.run(HOUR_MS)
    gateway.overwrite_accounts()
    backup = gateway.back_up(tmp_path / "backup")  # before the site has got the overwrite
    gateway.run(HOUR_MS)
    remove(gateway, "a/stolen")
    gateway.run(HOUR_MS)
    gateway.restore(backup, with_later_folder=False)
    gateway.run(HOUR_MS)
    assert set(gateway.edges["a"].card.accounts) == {"kept"}
    assert gateway.track("a", "accounts").state is State.NEWER


def test_a_last_will_does_not_bring_a_removed_site_back(gateway):
    gateway.apply(EVERY_SITE, [Layer({"number": 1})])
    reconciler, edge = gateway.reconciler, gateway.edges["a"]
    for report, is_listed in ((None, False), (will_of(edge), False), (edge.report(), True), (will_of(edge), True)):
        reconciler.reported("a", report, gateway.now_ms)
        reconciler.step(gateway.now_ms)
        assert ("a" in reconciler.progress) == is_listed


def test_a_removed_site_leaves_the_scope_of_earlier_declarations(gateway):
    gateway.apply(Scope(names=frozenset("ab")), [Layer({"number": 1})])
    gateway.run(HOUR_MS)
    gateway.inventory().forget("b")
    gateway.publish()
    desired = gateway.reconciler.desired
    assert [desired.scope_of(one).names for one in desired.declarations.values()] == [{"a"}]


def test_a_wave_of_many_sites_takes_many_steps():
    reconciler, sites = Reconciler(), [f"site-{number:03}" for number in range(8 * SITES_AT_ONCE)]
    waves = Waves(at_once=5 * SITES_AT_ONCE + 1, wait_s=600)
    declared = DeclaredVersion(id=id_at(1), scope=EVERY_SITE, version="9.0.0", waves=waves)
    for key, value in declared.records().items():
        reconciler.desired.take(key, value)
    for site in sites:
        report = StatusReport(
            edge=site, online=True, software="t 0.5.0", linger_ms=0, upgrade=UpgradeReport(state="idle")
        )
        reconciler.reported(site, report, 1)
    steps = []
    while reconciler.has_work:
        steps.append([sending.site for sending in reconciler.step(2).sendings])
    assert max(map(len, steps)) == SITES_AT_ONCE
    assert [site for step in steps for site in step] == sites[: waves.at_once]
