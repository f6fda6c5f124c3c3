"""What a restored cluster takes from a later image of its metadata."""

from dataclasses import replace
from itertools import permutations

import pytest

from tests.core.metadata_images import image_of, topic, user
from tidegate_core.cluster.metadata.image import access_changed, acl_added, topic_deleted
from tidegate_core.cluster.metadata.metadata_log import encode_snapshot
from tidegate_core.cluster.metadata.restored import (
    access_batches,
    access_changes,
    decode_image,
    later_topics,
    newest_of,
    read_image,
    settings_keeping_data,
    winning_copy,
)
from tidegate_core.log.segment import segment_path
from tidegate_core.log.snapshots import write_app_state
from tidegate_wire.kafka.acls import Acl
from tidegate_wire.records import RecordBatchBuilder


def right(name):
    return acl_added(Acl.from_words(["topic", "literal", "events", f"User:{name}", "*", "read", "allow"]))


def test_users_and_acls_become_those_of_the_later_image_whose_time_rises_with_each_change():
    image = image_of(user("gone", b"a"), right("gone"), user("renewed", b"a"), user("same", b"a"))
    later = image_of(user("renewed", b"b"), user("same", b"a"), user("new", b"a"), right("new"))
    changes = access_changes(image, later)
    assert len(changes) == 5
    for record in changes:
        image.apply(*record)
    assert (image.users, set(image.acls)) == (later.users, set(later.acls))
    assert decode_image(encode_snapshot(later), 1).access_changed_ms == 1_003


def changed_at(time_ms, *records, nodes=1):
    image = image_of(*records, access_changed(time_ms))
    image.nodes = dict.fromkeys(range(nodes))
    return image


def test_the_first_image_with_the_newest_users_counts_unless_it_is_blank():
    old, newest, equal, blank = changed_at(1), changed_at(2), changed_at(2), changed_at(3, nodes=0)
    assert newest_of([old, blank, newest, equal]) is newest
    assert newest_of([blank]) is None
    assert newest_of([old, without_nodes := changed_at(2, topic("events", 1), nodes=0)]) is without_nodes


@pytest.mark.parametrize("nodes", [0, 1, 2])
@pytest.mark.parametrize("undoes_rollback", [False, True])
def test_a_saved_copy_wins_if_it_is_newer_or_the_node_has_no_metadata(nodes, undoes_rollback):
    saved = changed_at(6)
    assert winning_copy(saved, changed_at(5, nodes=nodes), undoes_rollback=undoes_rollback) is saved
    assert winning_copy(saved, None, undoes_rollback=undoes_rollback) is saved


@pytest.mark.parametrize("own_ms", [6, 9])
def test_a_copy_that_is_not_newer_wins_only_after_the_rollback_of_a_single_node(own_ms):
    saved = changed_at(6, user("kept", b"a"))
    assert winning_copy(saved, changed_at(own_ms), undoes_rollback=False) is None
    assert winning_copy(saved, changed_at(own_ms, nodes=2), undoes_rollback=True) is None
    winner = winning_copy(saved, changed_at(own_ms, user("removed", b"a")), undoes_rollback=True)
    assert (list(winner.users), winner.access_changed_ms, saved.access_changed_ms) == (["kept"], own_ms + 1, 6)


def write(image, batches):
    for batch in batches:
        for record in batch:
            image.apply(*record, 9_000)


@pytest.mark.parametrize("order", list(permutations([1, 2, 3])))
def test_the_newest_users_win_in_whichever_order_the_nodes_bring_their_images(order):
    image = image_of()
    for time_ms in order:
        write(image, access_batches(image, changed_at(time_ms, user(f"user {time_ms}", b"a")), 10))
    assert (list(image.users), image.access_changed_ms) == (["user 3"], 3)
    assert access_batches(image, changed_at(3, user("equally new", b"a")), 10) == []


@pytest.mark.parametrize("written", range(4))
def test_the_next_attempt_completes_an_interrupted_change_of_the_users(written):
    image, later = changed_at(5, user("gone", b"a")), changed_at(6, *(user(name, b"a") for name in "abcd"))
    batches = access_batches(image, later, 2)
    assert [len(batch) for batch in batches] == [3, 3, 2, 1]
    write(image, batches[:written])
    assert image.access_changed_ms == 5
    write(image, access_batches(image, later, 2))
    assert (image.users, image.access_changed_ms) == (later.users, 6)


@pytest.mark.parametrize(("later_ms", "names"), [(4, []), (5, ["new"]), (6, ["new"])])
def test_an_image_with_older_users_adds_no_topic(later_ms, names):
    found = later_topics(changed_at(5), changed_at(later_ms, topic("new", 1)), {})
    assert [added.name for added, _ in found] == names


def test_topics_are_added_and_changed_but_no_restored_event_is_given_up():
    day = {"retention_ms": "86400000"}
    image = image_of(
        *(topic(name, number, **day) for number, name in enumerate(("longer", "shorter", "deleted", "remade"), 10)),
        topic("deleted before", 30),
        topic_deleted("deleted before"),
    )
    later = image_of(
        topic("longer", 10, 3, retention_ms="-1"),
        topic("shorter", 11, retention_ms="1000", retention_bytes="5000000", cleanup_policy="compact"),
        topic("remade", 20, retention_ms="-1"),
        topic("new", 21, 2, **day),
        topic("deleted before", 30),
    )
    found = {one.name: (one.topic_id.int, count, one.settings) for one, count in later_topics(image, later, {})}
    assert found == {
        "longer": (10, 3, {"retention.ms": "-1"}),
        "shorter": (11, 1, {"retention.ms": "86400000"}),
        "new": (21, 2, {"retention.ms": "86400000"}),
    }


def test_a_new_topic_is_placed_afresh_and_a_return_to_a_shorter_default_is_left_out():
    later = image_of(topic("new", 21, 2), topic("default", 10))
    later.topics["new"] = replace(later.topics["new"], reassigning={0: (2,)}, leaving={0: (1,)})
    image = image_of(topic("default", 10, retention_ms="9000"))
    new, unchanged = (changed for changed, _ in later_topics(image, later, {"retention.ms": "5000"}))
    assert (new.replicas, new.reassigning, new.leaving, unchanged) == ((), {}, {}, image.topics["default"])


@pytest.mark.parametrize("name", ["retention.ms", "retention.bytes"])
@pytest.mark.parametrize(
    ("own", "wanted", "expected"),
    [
        (5, 6, 6),
        (6, 5, 6),
        (5, -1, -1),
        (-1, 5, -1),
        (5, 0, 5),
        (0, 5, 5),
        (None, 6, 6),
        (None, 4, None),
        (4, None, None),
    ],
)
def test_a_limit_is_raised_and_never_lowered(name, own, wanted, expected):
    own, wanted, expected = ({} if limit is None else {name: str(limit)} for limit in (own, wanted, expected))
    assert settings_keeping_data(own, wanted, {name: "5"}) == expected


def test_a_limit_that_equals_the_default_is_taken_over():
    assert settings_keeping_data({}, {"retention.ms": "5"}, {"retention.ms": "5"}) == {"retention.ms": "5"}


def write_log(directory, *records, tail=b""):
    with segment_path(directory, 0).open("wb") as file:
        for offset, (key, value) in enumerate(records):
            (batch := RecordBatchBuilder()).append(5_000, key, value)
            file.write(offset.to_bytes(8) + batch.build()[8:])
        file.write(tail)


def test_an_image_is_read_from_its_snapshot_and_the_complete_batches_after_it(tmp_path):
    (torn := RecordBatchBuilder()).append(5_000, *user("torn", b"a"))
    write_log(tmp_path, user("removed", b"a"), user("new", b"a"), tail=(2).to_bytes(8) + torn.build()[8:-1] + b"\x01")
    image = read_image(tmp_path, 1)
    assert (list(image.users), image.access_changed_ms) == (["removed", "new"], 5_001)
    write_app_state(tmp_path, 1, encode_snapshot(image_of(user("old", b"a"))))
    assert list(read_image(tmp_path, 1).users) == ["old", "new"]


def test_a_topic_in_the_old_format_lies_on_the_node_that_has_the_log(tmp_path):
    write_log(tmp_path, user("a", b"a"), (topic("old", 1)[0], b'{"partitions": 1, "settings": {}}'))
    assert read_image(tmp_path, 7).topics["old"].replicas == ((7,),)
    write_app_state(tmp_path, 1, encode_snapshot(image_of()))
    assert read_image(tmp_path, 7).topics["old"].replicas == ((7,),)


def test_control_records_are_no_metadata(tmp_path):
    (batch := RecordBatchBuilder(is_control=True)).append(5_000, *user("control", b"a"))
    write_log(tmp_path, tail=batch.build())
    assert read_image(tmp_path, 1).users == {}
