"""What a restored cluster takes from a later image of its metadata."""

from tests.core.metadata_images import image_of, topic, user
from tidegate_core.cluster.metadata.image import acl_added, topic_deleted
from tidegate_core.cluster.metadata.metadata_log import encode_snapshot
from tidegate_core.cluster.metadata.restored import access_changes, decode_image, later_topics
from tidegate_wire.kafka.acls import Acl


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
