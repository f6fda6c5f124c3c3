"""The format of a change set, and which change set a restore chooses."""

import hashlib
import json
from dataclasses import replace
from pathlib import Path

import pytest

from tests.admin.recovery.server_states import ca_file, change_set, contexts, rotation_step
from tidegate_admin.recovery.backup.change_sets import (
    Choice,
    Machine,
    Stored,
    can_follow,
    choose,
    choose_lost,
    decode_change_set,
    other_nodes,
    relocated,
)
from tidegate_admin.recovery.backup.folder import Entry, pack_entries
from tidegate_admin.recovery.backup.last import KeptChanges, LastBackup, Standby
from tidegate_admin.recovery.backup.revisions import LostRevision
from tidegate_wire.errors import ConfigError, IntegrityError

FILE = Path("later-files.7")
SAMPLE = change_set({"pki": None, "core.toml": "a = 1\nb = 2\n"}, revision=7, time_ms=5, services=["core"])
HEAD = {"format_version": 1, "order": 7, "time_ms": 5, "root": "/", "services": ["core"]}


def released_format(head, entries=SAMPLE.entries):
    archive = pack_entries(entries)
    digest = hashlib.sha256(json.dumps(dict(sorted(head.items()))).encode() + archive).hexdigest()
    return json.dumps(head | {"sha256": digest}).encode() + b"\n" + archive


def test_a_change_set_keeps_its_released_format():
    assert SAMPLE.encode() == released_format(HEAD)
    assert decode_change_set(released_format(HEAD), FILE) == SAMPLE


def test_a_folder_or_a_missing_file_has_no_content():
    assert SAMPLE.content("etc/tidegate/pki") == SAMPLE.content("missing") == b""


def test_a_change_set_of_0_4_0_has_no_services():
    head = {name: value for name, value in HEAD.items() if name != "services"}
    assert decode_change_set(released_format(head), FILE) == replace(SAMPLE, services=())


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"{}",
        b"[]",
        b"7",
        released_format(HEAD)[:-1],
        released_format(HEAD).replace(b"a = 1", b"a = 2"),
        released_format(HEAD).replace(b'"order": 7', b'"order": 8'),
        released_format(HEAD, [SAMPLE.entries[1]._replace(name="../outside")]),
    ],
    ids=["empty", "no checksum", "list", "number", "truncated", "other file", "other revision", "outside"],
)
def test_a_damaged_change_set_is_rejected_by_name(content):
    with pytest.raises(IntegrityError, match=r"^later-files\.7 "):
        decode_change_set(content, FILE)


def test_a_change_set_of_a_later_version_is_not_skipped_as_damaged():
    with pytest.raises(ConfigError, match=r"later version has written later-files\.7") as error:
        decode_change_set(released_format(HEAD | {"format_version": 3}), FILE)
    assert "upgrade" in error.value.hint


def test_only_the_paths_in_settings_follow_to_another_root():
    def files(root, of_others):
        text = f"{root}/etc/tidegate/tls {root}/var/lib/tidegate/core /old/mnt"
        return change_set({"core.toml": text, "a.properties": text, "a.json": of_others, "d.toml": None}, root=root)

    assert relocated(files("/old", "/old/etc/tidegate"), Path("/new")) == files("/new", "/old/etc/tidegate")


def with_ca(*names, **files):
    return {"pki/authority.crt": ca_file(*names), **{f"pki/{name}": text for name, text in files.items()}}


JOINED = {"tls/authority.crt": ca_file("a")}
STEP = rotation_step(2, "a", "b")


@pytest.mark.parametrize(
    ("newer", "older", "expected"),
    [
        (with_ca("a"), with_ca("a"), True),
        (with_ca("b"), with_ca("a"), False),
        (with_ca("a", "b"), with_ca("a"), True),
        (with_ca("b", rotations=STEP), with_ca("a"), True),
        (with_ca("a", rotations=STEP), with_ca("b"), True),
        (with_ca("c", rotations=STEP), with_ca("c"), True),
        (with_ca("b", rotations="damaged"), with_ca("a"), False),
        (with_ca("b", rotations=None, other=STEP), with_ca("a"), False),
        (JOINED, JOINED, True),
        ({"tls/authority.crt": ca_file("b")}, JOINED, False),
        ({"tls/authority.crt": ca_file("b"), "tls/core.trust": STEP}, JOINED, True),
        (with_ca("a"), JOINED, True),
        (JOINED, with_ca("a"), False),
        (JOINED | {"pki/authority.crt": None}, with_ca("a"), False),
        ({}, {}, True),
        ({}, JOINED, False),
    ],
)
def test_only_files_of_the_same_gateway_that_still_have_its_ca_can_follow(newer, older, expected):
    assert can_follow(change_set(newer), change_set(older)) is expected


def test_the_other_nodes_are_those_of_the_servers_own_contexts():
    listed = contexts("n1:1", "n2:1", "n3:1") + '[contexts.elsewhere]\ncore = "x:1"\n'
    assert other_nodes(change_set({"contexts.toml": listed, "core.toml": '\ufeffadvertise = "n1:1"'})) == {
        "n2:1",
        "n3:1",
    }
    assert other_nodes(change_set({"contexts.toml": listed, "core.toml": "[broken"})) == {"n1:1", "n2:1", "n3:1"}


@pytest.mark.parametrize("text", ["", "[broken", "contexts = 1", "contexts.a = 1"])
def test_damaged_contexts_name_no_node(text):
    assert other_nodes(change_set({"contexts.toml": text})) == set()


def at(revision, ca="a", **fields):
    return change_set(with_ca(ca), revision=revision, **fields)


BASE, SECOND_BACKUP, LATER = at(100), at(200), at(250)
OWN = change_set(with_ca("a", own="yes"), time_ms=999, services=("core", "bridge", "alarms"))
LAST = LastBackup(time_ms=200)
NEW_MACHINE = Machine(LastBackup(), KeptChanges(), lambda _: None)


def server(*issued, last=LAST, files=OWN, lost=None):
    def read(revision):
        return files and replace(files, revision=revision)

    return Machine(last, KeptChanges(issued=list(issued), forgotten=lost), read)


def chosen(machine=NEW_MACHINE, *, later=(LATER,), backups=(SECOND_BACKUP,), damaged=(), lost_at_backup=None):
    readable = {files.revision: files for files in (*backups, *later) if files.revision not in damaged}
    stored = Stored([files.revision for files in backups], [files.revision for files in later], readable.get)
    return choose(BASE, lost_at_backup, stored, machine)


def test_a_new_machine_gets_the_newest_change_set_of_any_backup():
    assert chosen() == Choice(LATER, 250, False, None)
    assert chosen(later=[at(150)]) == Choice(SECOND_BACKUP, 200, False, None)


def test_nothing_that_is_as_old_as_the_backup_replaces_its_files():
    assert chosen(later=[at(50), at(100, time_ms=1)], backups=[]) == Choice(BASE, 100, False, None)
    assert chosen(later=[at(50)], backups=[]).highest_revision == 100


def test_a_change_set_that_is_damaged_or_of_another_gateway_is_passed_over_but_its_revision_is_used_up():
    assert chosen(later=[LATER, at(300, ca="b")], damaged=[250]) == Choice(SECOND_BACKUP, 300, False, None)


def test_older_change_sets_are_not_read_so_their_damage_is_not_reported():
    asked = []
    choose(BASE, None, Stored([200], [150, 250], lambda revision: asked.append(revision) or LATER), NEW_MACHINE)
    assert asked == [250]


def test_the_machine_keeps_changes_that_have_not_reached_the_backup():
    assert chosen(server(100, 250, 260)) == Choice(replace(OWN, revision=250), 250, False, None)


def test_a_rolled_back_machine_gets_the_lost_revision_even_if_its_own_is_higher():
    assert chosen(server(100, 260)) == Choice(LATER, 250, True, None)


@pytest.mark.parametrize(
    ("machine", "later", "keeps_own"),
    [
        (server(100), [], True),
        (server(100, last=LastBackup(time_ms=199)), [], False),
        (server(100, last=LastBackup(former_time_ms=200)), [], True),
        (server(last=LastBackup(time_ms=250)), [LATER], True),
        (server(last=LastBackup(time_ms=249)), [LATER], False),
    ],
)
def test_without_a_revision_to_compare_the_machine_must_know_a_backup_that_is_as_new(machine, later, keeps_own):
    choice = chosen(machine, later=later)
    assert (bool(choice.files.content("etc/tidegate/pki/own")), choice.undoes_rollback) == (keeps_own, False)


@pytest.mark.parametrize(
    "machine",
    [server(250, last=LastBackup()), server(250, files=None), server(250, files=at(1, ca="b"))],
    ids=["interrupted restore", "damaged", "another gateway"],
)
def test_files_of_the_machine_that_cannot_be_trusted_are_replaced(machine):
    assert chosen(machine) == Choice(LATER, 250, False, None)


def test_a_standby_does_not_claim_to_have_the_changes_up_to_now():
    assert chosen(server(250, last=replace(LAST, standby=Standby("backup", 1, False)))).files.time_ms == 250


def test_an_uninstalled_server_gets_its_services_back():
    assert chosen(server(250, files=replace(OWN, services=[]))).files.services == LATER.services


@pytest.mark.parametrize("is_in_manifest", [False, True])
@pytest.mark.parametrize(("revision", "is_back"), [(249, True), (250, True), (251, False)])
def test_a_known_lost_revision_is_brought_back_or_remembered(revision, is_back, is_in_manifest):
    lost, earlier = LostRevision(revision, "/backups"), LostRevision(120, "/other")
    of_machine, of_backup = (earlier, lost) if is_in_manifest else (lost, earlier)
    choice = chosen(server(100, 260, lost=of_machine), lost_at_backup=of_backup)
    assert choice == Choice(LATER, 250, is_back, None if is_back else lost)


def test_a_recovery_takes_only_the_newest_change_set_and_only_if_it_has_the_lost_revision():
    def recovered(lost, *stored, damaged=()):
        readable = {files.revision: files for files in stored if files.revision not in damaged}
        return choose_lost(OWN, LostRevision(lost, "/backups"), [files.revision for files in stored], readable.get)

    assert recovered(200, at(200), LATER, at(150)) == recovered(250, LATER) == Choice(LATER, 250, True, None)
    assert recovered(251, LATER) is None
    assert recovered(200, at(200), LATER, damaged=[250]) is None
    assert recovered(200, at(200), at(250, ca="b")) is None


def test_a_change_set_with_encrypted_files_has_a_format_that_earlier_versions_refuse():
    files = replace(SAMPLE, entries=[*SAMPLE.entries, Entry("encrypted-files", 0o600, b"secret")])
    assert json.loads(files.encode().partition(b"\n")[0])["format_version"] == 2
    assert decode_change_set(files.encode(), FILE) == files
