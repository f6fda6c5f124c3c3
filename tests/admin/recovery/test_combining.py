"""Which files and settings a restore takes from the backup, and which from a newer change set."""

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.admin.recovery.server_states import ETC, ca_file, change_set, contexts, entries_of
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.change_sets import ChangeSet, Choice
from tidegate_admin.recovery.backup.combining import combine, keeping_data
from tidegate_admin.recovery.backup.folder import Entry
from tidegate_admin.recovery.backup.revisions import LostRevision

LAYOUT = ServerLayout(Path("/"))
SINK = "sink-postgres"
VOTERS = "/var/lib/tidegate/core-tls/voters.json"


def combined(old, new, *, on_machine=(), undoes_rollback=False, **options):
    old, new = (files if isinstance(files, ChangeSet) else change_set(files) for files in (old, new))
    exists = {LAYOUT.etc / name for name in on_machine}.__contains__
    return combine(LAYOUT, old, Choice(new, 1, undoes_rollback), exists, **options)


def files_in(result):
    names = (
        entry.name.removeprefix(ETC) if entry.name.startswith(ETC) else f"/{entry.name}" for entry in result.entries
    )
    return {name: entry.content and entry.content.decode() for name, entry in zip(names, result.entries, strict=True)}


def test_the_result_has_the_time_and_the_revisions_of_the_choice():
    lost = LostRevision(9, "/backups")
    result = combine(LAYOUT, change_set(), Choice(change_set(time_ms=5), 7, False, lost), Path.exists)
    assert (result.time_ms, result.highest_revision, result.undoes_rollback, result.still_lost) == (5, 7, False, lost)
    assert (result.notices, result.not_repeated, result.earlier_settings) == ([], [], {})


def test_the_operator_is_warned_that_the_changes_since_a_rollback_are_gone():
    result = combined({"a.conf": "1"}, {"a.conf": "2"}, undoes_rollback=True)
    assert result.undoes_rollback
    assert ["before the rollback" in notice.text for notice in result.notices] == [True, False]


def test_a_deleted_account_or_learned_file_stays_deleted_and_other_files_return():
    learned = {f"/var/lib/tidegate/{name}/file": "x" for name in ("core-tls", "bridge-tls", "bridge")}
    old = {"pki/accounts/plant-1.json": "pump", "pki/labels.json": "north", "tls/a.key": "key", **learned}
    assert files_in(combined(old, {"pki/labels.json": "south", "new": "n"})) == {
        "pki/labels.json": "south",
        "tls/a.key": "key",
        "new": "n",
    }


@pytest.mark.parametrize(
    ("name", "earlier", "later", "is_taken"),
    [
        ("a.toml", "a = 1", "\ufeffa = 2", True),
        ("a.toml", "a = 1", None, True),
        ("a.toml", "a = 1", "[broken", False),
        ("server.json", "{}", '\ufeff{"a": 1}', True),
        ("server.json", "{}", "{broken", False),
        ("a.json", "{}", "{broken", True),
        ("unit.conf", "1", "2", False),
        ("unit.conf", "1", "1", True),
        ("unit.conf", None, "2", True),
    ],
)
def test_a_file_that_may_stop_a_service_is_put_beside_the_backups(name, earlier, later, is_taken):
    result = combined({name: earlier} if earlier else {}, {name: later})
    text = f"/{ETC}{name} is as in the backup; its later version is beside it, ending in .later"
    expected = ({name: later}, []) if is_taken else ({name: earlier, f"{name}.later": later}, [Notice("warning", text)])
    assert (files_in(result), result.notices) == expected


def test_the_lists_of_nodes_are_those_of_the_backups_data():
    old = {VOTERS: "1", "contexts.toml": contexts("n1:1", "n2:1")}
    grown = combined(old, {VOTERS: "1,2,3", "contexts.toml": contexts("n2:1", "n3:1")})
    assert (files_in(grown), grown.new_nodes) == (old, {"n3:1"})
    shrunk = combined(old, {VOTERS: "2", "contexts.toml": contexts("n2:1")})
    assert (files_in(shrunk), shrunk.new_nodes) == ({VOTERS: "1", "contexts.toml": contexts("n2:1")}, set())
    assert files_in(combined({}, {VOTERS: "1,2,3"})) == {}


KEY = f"{ETC}pki/authority.key"
OLD_KEY, NEW_KEY = Entry(KEY, 0o600, b"old"), Entry(KEY, 0o600, b"new")
MOUNTED, UNMOUNTED = (Entry(KEY, 0o777, link=link) for link in ("usb/key", "gone/key"))


@pytest.mark.parametrize(
    ("old_cas", "old_key", "new_cas", "new_key", "expected"),
    [
        ("a", OLD_KEY, "a", None, OLD_KEY),
        ("a", OLD_KEY, "ab", None, OLD_KEY),
        ("ab", OLD_KEY, "a", None, OLD_KEY),
        ("ab", OLD_KEY, "b", None, None),
        ("a", OLD_KEY, "a", NEW_KEY, NEW_KEY),
        ("a", OLD_KEY, "a", MOUNTED, MOUNTED),
        ("a", OLD_KEY, "a", UNMOUNTED, OLD_KEY),
        ("a", MOUNTED, "a", UNMOUNTED, UNMOUNTED),
    ],
)
def test_the_backups_key_stands_in_only_for_a_missing_key_of_the_same_ca(old_cas, old_key, new_cas, new_key, expected):
    def folder(cas, key):
        return [*entries_of({"pki/authority.crt": ca_file(*cas)}), *filter(None, [key])]

    old, new = (replace(change_set(), entries=folder(*pair)) for pair in ((old_cas, old_key), (new_cas, new_key)))
    assert combined(old, new, on_machine=["pki/usb/key"]).entries == folder(new_cas, expected)


def test_a_new_sink_is_installed_and_a_removed_one_is_not():
    result = combined(
        change_set(services=["core", "sink-mqtt", "alarms"]), change_set(services=["core", SINK, "alarms"])
    )
    assert (result.services, result.earlier_settings, result.not_repeated) == (
        ["core", SINK, "alarms"],
        {SINK: None},
        [],
    )


def test_the_core_and_the_bridge_return_even_if_they_were_uninstalled():
    result = combined(change_set(services=["core"]), change_set(services=["bridge", SINK]))
    assert result.services == ["core", "bridge", SINK]
    assert result.not_repeated == ["the removal of tidegate-core; to repeat it, run `sudo tidegate core uninstall`"]


def test_a_change_set_of_0_4_0_leaves_the_backups_services_with_a_warning():
    result = combined(change_set(services=["bridge", SINK]), change_set(services=()))
    assert (result.services, result.not_repeated) == (["bridge", SINK], [])
    assert ["an earlier version" in notice.text for notice in result.notices] == [True]


def test_only_the_commands_since_the_backup_are_listed_as_not_repeated():
    assert combined({"not-repeated.log": "a\n"}, {"not-repeated.log": "a\nb\n"}).not_repeated == ["b"]


def test_a_server_that_has_lost_only_its_data_keeps_its_settings_and_services():
    own = {"core.toml": "a = 1", "server.json": "{}", "unit.conf": "1"}
    others = {"pki/a.toml": "a = 1", "tls/a.crt": "1", "bridge.toml": "a = 1"}
    on_machine = [*own, "pki/a.toml", "tls/a.crt"]
    result = combined(own, own | others, on_machine=on_machine, staying_services=["core", SINK])
    assert (files_in(result), result.services) == (others, ["core", SINK])
    uninstalled = combined(own, own, on_machine=on_machine, staying_services=[SINK])
    assert (files_in(uninstalled), uninstalled.services) == ({}, ["core", "bridge"])
    assert files_in(combined(own, own, on_machine=on_machine)) == own


def with_sink(text, services=(SINK,)):
    return change_set({f"{SINK}.toml": text, "not-repeated.log": ""}, services=services)


def test_a_service_gets_its_newest_settings_without_a_shorter_retention():
    earlier = 'dsn = "old"\nevents_retention_days = 90\n'
    later = change_set({f"{SINK}.toml": '\ufeffdsn = "new"\nevents_retention_days = 7\n', "not-repeated.log": "a"})
    result = combined(with_sink(f"\ufeff{earlier}"), replace(later, services=[SINK]))
    assert tomllib.loads(files_in(result)[f"{SINK}.toml"]) == {"dsn": "new", "events_retention_days": 90}
    assert Entry(f"{ETC}{SINK}.toml.earlier", 0o600, f"\ufeff{earlier}".encode()) in result.entries
    assert result.earlier_settings == {SINK: earlier}
    assert [line[:21] for line in result.not_repeated] == ["a", "the shorter retention"]
    text = f"/{ETC}{SINK}.toml has its latest changes; the version before them ends in .earlier"
    assert result.notices == [Notice("note", text)]


@pytest.mark.parametrize(("earlier", "later"), [("a = 1", "a = 1"), ("", "a = 1"), ("a = 1", "")])
def test_without_two_versions_of_the_settings_there_is_nothing_to_fall_back_on(earlier, later):
    result = combined(with_sink(earlier), with_sink(later))
    assert (result.entries, result.earlier_settings, result.notices) == (with_sink(later).entries, {}, [])


def test_a_service_that_the_backup_lacks_does_not_fall_back_on_a_leftover_file():
    assert combined(with_sink("a = 1", services=["core"]), with_sink("a = 2")).earlier_settings == {SINK: None}


@pytest.mark.parametrize(("earlier", "later"), [(b"\xff", "a = 1"), (b"a = 1", 'events_retention_days = "soon"')])
def test_invalid_settings_are_left_for_the_installation_to_report(earlier, later):
    result = combined(with_sink(earlier), with_sink(later))
    assert (result.entries, result.earlier_settings) == (
        with_sink(later).entries,
        {SINK: earlier.decode(errors="replace")},
    )


def test_an_invalid_default_of_streams_is_left_for_the_installation_to_report():
    later = {"core.toml": 'topic_defaults = {"retention.ms" = "soon"}'}
    assert files_in(combined({"core.toml": "node_id = 1"}, later)) == later


def kept(service, earlier, later):
    text, lines = keeping_data(LAYOUT.installation(service), earlier, later)
    return tomllib.loads(text), lines


RETENTIONS = st.dictionaries(st.sampled_from(["events_retention_days", "values_retention_days"]), st.integers(1, 3))


@settings(max_examples=40)
@given(RETENTIONS, RETENTIONS)
def test_a_sink_keeps_its_rows_as_long_as_the_longer_of_both_retentions(old, new):
    texts = ("".join(f"{name} = {days}\n" for name, days in values.items()) for values in (old, new))
    values, lines = kept(SINK, *texts)
    assert values == {name: max(old[name], new[name]) for name in old.keys() & new.keys()}  # the default is for ever
    assert bool(lines) == (values != new)


def test_the_command_that_shortens_the_retentions_is_printed():
    later = "events_retention_days = 1\nvalues_retention_days = 2.5\nbatch = 1"
    command = "sudo tidegate sink postgres install --set events_retention_days=1 --set values_retention_days=2.5"
    line = f"the shorter retention of tidegate-{SINK}; to repeat it, run `{command}`"
    assert kept(SINK, "batch = 2", later) == ({"batch": 1}, [line])


def test_a_node_keeps_the_identity_of_its_data():
    later = 'node_id = 2\nvoters = "1@a,2@b"\nevents_retention_days = 1\nlisten = "new"'
    assert kept("core", "node_id = 1", later)[0] == {"node_id": 1, "listen": "new"}
    assert kept("core", "node_id = 2", "")[0] == {"node_id": 2}


def test_safe_settings_are_restored_byte_for_byte():
    later = "[[alarm]] # first\n[other]\n[[alarm]]\n"  # a TOML writer would put the two rules together
    assert keeping_data(LAYOUT.installation("alarms"), "", later) == (later, [])


def test_the_default_retention_of_streams_grows_but_does_not_shrink():
    short, long = (f'topic_defaults = {{"retention.ms" = {ms}, "segment.ms" = {ms}}}' for ms in (100_000, 200_000))
    assert kept("core", short, long) == (tomllib.loads(long), [])
    line = (
        'the shorter default retention of streams; to repeat it, write topic_defaults = {"retention.ms" = "100000", '
        '"segment.ms" = "100000"} into /etc/tidegate/core.toml, and run `sudo tidegate core install`'
    )
    assert kept("core", long, short) == ({"topic_defaults": {"retention.ms": "200000", "segment.ms": "100000"}}, [line])
    assert kept("core", "", 'topic_defaults = {"retention.ms" = 100000}')[0] == {}
