"""What a restore or a recovery deletes on the machine, and when it refuses to run."""

from pathlib import Path

import pytest

from tests.admin.recovery.server_states import ca_der, rotation_step
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.folder import Entry
from tidegate_admin.recovery.backup.overwriting import (
    RestoredNode,
    deleted_by_recovery,
    deleted_by_restore,
    may_refill,
    outdated_services,
    plan_node,
    revives_replaced_ca,
)
from tidegate_runtime.tls.rotations import Step
from tidegate_wire.errors import RefusedError


@pytest.mark.parametrize(
    ("of_backup", "own", "facts", "expected"),
    [
        ("c1", "c1", {"lost"}, True),
        ("c1", "c1", {"same CA"}, False),
        ("c1", "c1", {"lost", "foreign", "same CA"}, False),
        ("c1", "c2", {"lost", "same CA"}, False),
        ("c1", "", {"lost", "same CA"}, True),
        ("c1", "", {"lost"}, False),
        ("", "", {"lost", "same CA"}, False),
    ],
)
def test_only_a_node_of_the_same_gateway_without_data_is_restored_without_replace(of_backup, own, facts, expected):
    found = {"has_lost_data": "lost" in facts, "has_foreign_data": "foreign" in facts}
    assert may_refill(of_backup, own, **found, has_same_ca=lambda: "same CA" in facts) is expected


BEGUN, RETIRED = rotation_step(1, "a", "b"), rotation_step(2, "a", "b")
ABANDONED = rotation_step(2, "a", "b", name="abandoned")
TWICE = [BEGUN, RETIRED, rotation_step(3, "b", "c"), rotation_step(4, "b", "c")]


@pytest.mark.parametrize(
    ("restored", "steps", "is_refused"),
    [
        ("a", [], False),
        ("a", [BEGUN], True),
        ("ab", [BEGUN], False),
        ("a", [BEGUN, RETIRED], True),
        ("b", [BEGUN, RETIRED], False),
        ("a", [BEGUN, ABANDONED], False),
        ("ab", TWICE, True),
        ("c", TWICE, False),
        ("x", TWICE, False),
    ],
)
def test_a_restore_does_not_go_back_to_a_ca_that_the_machine_has_replaced(restored, steps, is_refused):
    assert revives_replaced_ca([*map(ca_der, restored)], [*map(Step.unverified, steps)]) is is_refused


KEY, NEXT_KEY, ACCOUNTS, LABELS = (Path("pki", name) for name in ("key", "next", "accounts", "labels"))


@pytest.mark.parametrize(
    ("own_ca", "restored_ca", "keys_stay"), [(b"a", b"a", True), (b"a", b"b", False), (None, None, False)]
)
def test_a_restore_deletes_all_files_but_the_keys_of_the_same_ca(own_ca, restored_ca, keys_stay):
    files = {path: "/usb" / path for path in (KEY, NEXT_KEY, ACCOUNTS)}
    deleted = deleted_by_restore(files, [files[KEY], files[NEXT_KEY]], own_ca, restored_ca)
    assert deleted == ([ACCOUNTS] if keys_stay else [*files])


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({}, [ACCOUNTS]),
        ({LABELS: Entry("labels", 0o600, b"new")}, [ACCOUNTS]),
        ({KEY: Entry("key", 0o777, link="/usb/key")}, [ACCOUNTS]),
        ({KEY: Entry("key", 0o600, b"new")}, [NEXT_KEY, ACCOUNTS]),
    ],
)
def test_a_recovery_deletes_removed_accounts_and_a_rotations_key_only_once_it_is_the_cas(changed, expected):
    files = {path: "/volume" / path for path in (KEY, NEXT_KEY, ACCOUNTS, LABELS)}
    assert deleted_by_recovery(files, [LABELS], changed, KEY, files[NEXT_KEY]) == expected


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        (["etc/tidegate/pki/labels.json", "var/lib/tidegate/core/file"], ["sink-mqtt"]),
        (["etc/tidegate/bridge.toml.earlier", "etc/tidegate/alarms/rules.toml"], ["bridge", "alarms", "sink-mqtt"]),
        (["etc/tidegate/tls/authority.crt"], ["core", "bridge", "alarms", "sink-mqtt"]),
    ],
)
def test_a_recovery_restarts_only_the_services_that_are_missing_or_have_new_files(changed, expected):
    installed, paths = ["core", "bridge", "alarms"], [Path("/", name) for name in changed]
    assert outdated_services(ServerLayout(Path("/")), [*installed, "sink-mqtt"], installed, paths) == expected


@pytest.mark.parametrize(
    ("replicas", "joined", "waits_for"),
    [([], [], []), ([[1]], ["n2"], []), ([[2]], [], [2]), ([[1, 2], [3]], [], [2, 3]), ([[1, 2, 3]], ["n4"], [2, 3])],
)
def test_a_node_gets_the_backups_data_if_no_other_node_answers(replicas, joined, waits_for):
    assert plan_node(1, replicas, joined, None) == RestoredNode(waits_for=frozenset(waits_for))


@pytest.mark.parametrize(("replicas", "joined"), [([[1]], ["n2", "n3"]), ([[1, 2]], ["n3"]), ([], ["n2", "n3", "n4"])])
def test_a_backup_from_before_the_quorum_does_not_found_a_second_cluster(replicas, joined):
    with pytest.raises(RefusedError, match=f"from before {' and '.join(joined)} joined") as error:
        plan_node(1, replicas, joined, None)
    assert "--without-later-nodes" in error.value.hint


SHARED = [("events", (1, 2, 3)), ("elsewhere", (2,))]
ALONE = [("b", (1,)), ("a", (1,)), ("a", (1,))]


@pytest.mark.parametrize(
    ("replicas", "now", "only_here", "is_empty"),
    [
        ([[1, 2, 3]], [], (), True),
        ([[1, 2, 3]], SHARED, (), True),
        ([[1, 2, 3]], SHARED + ALONE, ("a", "b"), False),
        ([[1, 2]], SHARED + ALONE, ("a", "b"), True),
    ],
)
def test_beside_working_nodes_the_backup_serves_only_for_partitions_that_they_lack(replicas, now, only_here, is_empty):
    assert plan_node(1, replicas, ["n3"], now) == RestoredNode(
        is_replicated=True, only_here=only_here, is_empty=is_empty
    )
