"""The consumer group protocol (KIP-848) in a coordinator, without I/O."""

from uuid import UUID

import pytest

from tests.core.groups.consumer_driver import SESSION_MS, TOPIC_ID, Driver, of_t
from tests.core.groups.driver import REBALANCE_MS
from tidegate_core.cluster.groups.consumer import group as consumer_group
from tidegate_core.cluster.groups.consumer.classic_format import encode_assignment
from tidegate_core.cluster.groups.consumer.group import ConsumerGroup
from tidegate_core.cluster.groups.group import Group
from tidegate_core.cluster.groups.messages import LeavingMember, PatternMatches
from tidegate_core.cluster.groups.records import GroupRecordError, decode_group, encode_group_key, encode_member_key
from tidegate_core.cluster.groups.rules import GroupState
from tidegate_core.cluster.metadata.image import MetadataImage, topic_deleted
from tidegate_wire.kafka.messages import ErrorCode

ALL = of_t(0, 1, 2, 3)
FAILED = ErrorCode.coordinator_not_available


@pytest.fixture
def driver() -> Driver:
    return Driver()


@pytest.mark.parametrize("moves", [False, True])
def test_a_partition_changes_owner_only_after_its_revocation_is_confirmed(driver: Driver, moves: bool) -> None:
    steps = [
        ("a", 0, None, (1, ALL)),
        ("b", 0, None, (2, of_t())),
        ("a", 1, ALL, (1, of_t(0, 1))),
        ("b", 2, None, (2, of_t())),
        ("a", 1, of_t(0, 1, 2), (1, of_t(0, 1))),
        ("b", 2, None, (2, of_t())),
        ("a", 1, of_t(0, 1), (2, None)),
        ("b", 2, None, (2, of_t(2, 3))),
        ("b", 2, of_t(2, 3), (2, None)),
    ]
    for member_id, epoch, owned, expected in steps:
        if moves:
            driver.move()
        result = driver.beat(member_id, epoch, owned=owned)
        assert (result.error, result.epoch, result.assignment) == (ErrorCode.none, *expected)
    assert driver.group.state is GroupState.STABLE


def test_a_heartbeat_or_a_new_coordinator_writes_nothing_if_nothing_has_changed(driver: Driver) -> None:
    driver.two_members()
    written = len(driver.log)
    driver.move()
    driver.set_topic("other", 1, UUID(int=2))
    assert driver.beat("a", 2, owned=of_t(0, 1), topic_names=frozenset("t")).epoch == 2
    assert len(driver.log) == written


def test_a_response_waits_until_the_changes_before_it_are_committed(driver: Driver) -> None:
    driver.commits_at_once = False
    first, unchanged, second = driver.send("a", 0), driver.send("a", 1), driver.send("b", 0)
    assert not driver.answers
    driver.end_write()
    assert driver.answers.keys() == {first, unchanged}
    driver.end_write()
    assert driver.answers[second].error is ErrorCode.none


def test_members_that_join_during_a_write_share_one_run_of_the_assignor(driver: Driver) -> None:
    driver.commits_at_once = False
    tokens = [driver.send(member_id, 0) for member_id in "abcd"]
    driver.commits_at_once = True
    driver.settle()
    assert driver.group.state is GroupState.ASSIGNING
    assert [driver.answers[token].interval_ms for token in tokens] == [3000, 1000, 1000, 1000]
    assert driver.beat("a", 1).assignment == of_t(0)
    assert [len(member.target) for member in driver.group.members.values()] == [1, 1, 1, 1]


def test_a_failed_write_is_reported_and_repeated_by_the_next_request(driver: Driver) -> None:
    driver.two_members()
    driver.commits_at_once = False
    tokens = driver.send("b", -1), driver.send("a", 2)
    driver.end_write(FAILED)
    assert [driver.answers[token].error for token in tokens] == [FAILED, FAILED]
    driver.commits_at_once = True
    assert driver.beat("a", 2, owned=of_t(0, 1)).assignment == ALL
    driver.move()
    assert [(member.member_id, member.assigned) for member in driver.group.members.values()] == [("a", ALL)]


def test_a_lost_response_is_repeated_and_any_other_wrong_epoch_is_fenced(driver: Driver) -> None:
    driver.two_members()
    driver.beat("b", -1)
    lost = driver.beat("a", 2)
    assert driver.beat("a", 2) == driver.beat("a", 2, owned=of_t(0, 1)) == lost
    driver.beat("a", 3)
    for epoch, owned in ((1, None), (2, None), (2, of_t(7)), (4, ALL)):
        assert driver.beat("a", epoch, owned=owned).error is ErrorCode.fenced_member_epoch
    assert driver.beat("a", 0).assignment == ALL
    assert driver.beat("b", 2).error is driver.beat("b", 2, group_id="other").error is ErrorCode.unknown_member_id


def test_a_silent_member_is_removed_after_the_session_timeout(driver: Driver) -> None:
    driver.two_members()
    driver.advance(SESSION_MS - 1)
    assert driver.beat("a", 2).assignment is None
    driver.advance(1)
    assert driver.beat("a", 2).assignment == ALL
    assert driver.commit("b", 2) is ErrorCode.unknown_member_id


@pytest.mark.parametrize("moves", [False, True])
def test_a_member_that_does_not_revoke_is_removed_after_its_rebalance_timeout(driver: Driver, moves: bool) -> None:
    driver.beat("a", 0)
    driver.beat("b", 0)
    driver.beat("a", 1)
    if moves:
        driver.move()
    driver.advance(REBALANCE_MS - 1)
    assert driver.beat("a", 1, owned=ALL).error is ErrorCode.none
    driver.advance(1)
    assert driver.beat("a", 1).error is ErrorCode.unknown_member_id
    assert driver.beat("b", 2).assignment == ALL


def test_new_partitions_and_topics_are_assigned_and_deleted_ones_are_revoked(driver: Driver) -> None:
    driver.beat("a", 0, topic_names=frozenset(("t", "later")))
    driver.set_topic("t", 5, TOPIC_ID)
    driver.set_topic("later", 1, UUID(int=2))
    later = frozenset({(str(UUID(int=2)), 0)})
    assert driver.beat("a", 1).assignment == of_t(0, 1, 2, 3, 4) | later
    driver.rules.image.apply(*topic_deleted("t"))
    assert driver.beat("a", 2).assignment == later


@pytest.mark.parametrize("b_may_describe", [True, False])
def test_a_new_topic_that_matches_is_split_at_once_among_those_who_may_describe_it(
    driver: Driver, b_may_describe: bool
) -> None:
    def matches(names: str, version: int) -> PatternMatches:
        return PatternMatches(pattern="t", names=frozenset(names), image_version=version)

    for member_id in "ab":
        driver.beat(member_id, 0, topic_names=None, matches=matches("", 1))
    assert driver.beat("a", 1, matches=matches("t", 2)).assignment == of_t(0, 2)
    of_b = driver.beat("b", 2, matches=matches("t" if b_may_describe else "", 2)).assignment
    assert (of_b, driver.beat("a", 3).assignment) == ((of_t(1, 3), of_t(0, 2)) if b_may_describe else (of_t(), ALL))


def test_the_assignor_that_most_members_ask_for_is_used(driver: Driver) -> None:
    chosen = []
    for member_id, assignor in (("a", None), ("b", "range"), ("c", "uniform"), ("d", "range")):
        driver.beat(member_id, 0, assignor=assignor)
        chosen.append(driver.group.assignor)
    assert chosen == ["uniform", "range", "uniform", "range"]


def test_offsets_are_fenced_by_the_member_epoch(driver: Driver) -> None:
    driver.two_members()
    errors = [ErrorCode.stale_member_epoch, ErrorCode.none, ErrorCode.stale_member_epoch]
    assert [driver.commit("a", epoch) for epoch in (1, 2, 3)] == errors
    assert [driver.coordinator.check_fetch("g", "a", epoch) for epoch in (1, 2, 3)] == errors
    assert driver.coordinator.check_fetch("g", None, -1) is ErrorCode.none
    assert driver.commit("", -1) is driver.commit("c", 2) is ErrorCode.unknown_member_id
    driver.beat("a", -1)
    driver.beat("b", -1)
    assert driver.commit("", -1) is ErrorCode.none


def test_only_an_empty_group_can_be_deleted_and_then_no_record_is_left(driver: Driver) -> None:
    driver.beat("a", 0)
    assert driver.coordinator.delete_group("g") is ErrorCode.non_empty_group
    assert driver.coordinator.delete_offsets("g", [("t", 0)]) == ([], {("t", 0): ErrorCode.group_subscribed_to_topic})
    driver.advance(SESSION_MS)
    changes = driver.coordinator.delete_group("g")
    assert changes == driver.coordinator.groups_expired(["g"])
    driver.log += [change.to_record() for change in changes]
    assert driver.live_keys() == set()


# Static members.


def test_a_static_member_gets_its_partitions_back_without_a_rebalance(driver: Driver) -> None:
    driver.two_members(instance_id="i")
    assert driver.beat("b2", 0, instance_id="i").error is ErrorCode.unreleased_instance_id
    assert driver.beat("b", -2, instance_id="i").epoch == -2
    assert driver.commit("b", 2) is driver.commit("b", -2) is ErrorCode.stale_member_epoch
    driver.move()
    assert driver.beat("a", 2).assignment == of_t(0, 1)
    returned = driver.beat("b2", 0, instance_id="i")
    assert (returned.epoch, returned.assignment) == (2, of_t(2, 3))
    assert driver.beat("b", 2, instance_id="i").error is ErrorCode.fenced_instance_id


@pytest.mark.parametrize("by_administrator", [False, True])
def test_a_static_member_that_does_not_return_loses_its_partitions(driver: Driver, by_administrator: bool) -> None:
    driver.two_members(instance_id="i")
    driver.beat("b", -2, instance_id="i")
    driver.advance(SESSION_MS - 1)
    driver.beat("a", 2)
    if by_administrator:
        assert driver.coordinator.leave("g", [LeavingMember(member_id="", instance_id="i")], 0) == [ErrorCode.none]
        driver.settle()
    else:
        driver.advance(1)
    assert driver.beat("a", 2).assignment == ALL


# Bad input and limits.


@pytest.mark.parametrize(
    ("member_id", "epoch", "fields", "error"),
    [
        ("", 0, {}, ErrorCode.invalid_request),
        ("m" * 1025, 0, {}, ErrorCode.invalid_request),
        ("a", 0, {"instance_id": ""}, ErrorCode.invalid_request),
        ("a", 0, {"topic_names": None}, ErrorCode.invalid_request),
        ("a", 0, {"rebalance_timeout_ms": None}, ErrorCode.invalid_request),
        ("a", 0, {"owned": of_t(0)}, ErrorCode.invalid_request),
        ("a", -2, {}, ErrorCode.invalid_request),
        ("a", -3, {}, ErrorCode.invalid_request),
        ("a", 0, {"assignor": "sticky"}, ErrorCode.unsupported_assignor),
    ],
    ids=range(9),
)
def test_an_invalid_request_is_explained_and_leaves_nothing(driver: Driver, member_id, epoch, fields, error) -> None:
    result = driver.beat(member_id, epoch, **fields)
    assert (result.error, bool(result.message)) == (error, True)
    assert (driver.coordinator.groups, driver.log) == ({}, [])


def test_members_groups_and_subscriptions_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumer_group, "PROFILES_BYTES_MAX", 1000)
    driver = Driver(members_max=2)
    driver.two_members()
    assert driver.beat("c", 0).error is driver.join().error is ErrorCode.group_max_size_reached
    assert driver.beat("a", 2, topic_names=frozenset({"t" * 900})).error is ErrorCode.group_max_size_reached
    assert driver.beat("a", 0, group_id="second").error is ErrorCode.none
    assert driver.beat("a", 0, group_id="third").error is ErrorCode.policy_violation
    assert (driver.group.state, driver.group.generation) == (GroupState.STABLE, 2)


# Migration.


@pytest.mark.parametrize("is_eager", [False, True])
def test_a_running_group_changes_to_the_new_protocol_and_back(driver: Driver, is_eager: bool) -> None:
    old = driver.join()
    assert driver.sync(old) == [0, 1, 2, 3]
    assert driver.beat("new", 0).assignment == of_t()
    driver.move()
    assert driver.commit(old.member_id, old.generation) is ErrorCode.none
    assert driver.classic_beat(old) is ErrorCode.rebalance_in_progress
    if not is_eager:
        assert driver.sync(driver.join(old.member_id, owned=(0, 1, 2, 3))) == [0, 1]
        assert driver.beat("new", 2).assignment == of_t()
    crossed, old = old, driver.join(old.member_id, owned=() if is_eager else (0, 1))
    assert driver.commit(old.member_id, crossed.generation) is ErrorCode.rebalance_in_progress
    assert (old.generation, old.leader_id, driver.sync(old), driver.classic_beat(old)) == (2, "", [0, 1], 0)
    assert driver.beat("new", 2).assignment == of_t(2, 3)

    driver.beat("new", -1)
    assert driver.classic_beat(old) is ErrorCode.rebalance_in_progress
    old = driver.join(old.member_id, owned=(0, 1))
    assert driver.sync(old) == [0, 1, 2, 3]
    assert driver.classic_beat(old) is ErrorCode.rebalance_in_progress
    assert (type(driver.group), driver.live_keys()) == (Group, {encode_group_key("g")})
    driver.move()
    again = driver.join(old.member_id, owned=(0, 1, 2, 3))
    assert (again.generation, again.leader_id) == (old.generation + 1, old.member_id)


def test_partitions_that_a_cooperative_member_is_still_revoking_stay_held_in_the_migration(driver: Driver) -> None:
    old = driver.join(owned=(0, 1, 2, 3))
    driver.sync(old, encode_assignment({"t": [0, 1]}))
    assert driver.beat("new", 0).assignment == of_t()
    driver.join(old.member_id, owned=(0, 1))
    assert driver.beat("new", 2).assignment == of_t(2, 3)


def test_a_static_classic_member_is_replaced_by_its_upgraded_instance(driver: Driver) -> None:
    old = driver.join(instance_id="i")
    driver.sync(old)
    assert driver.beat("new", 0, instance_id="i").assignment == ALL
    assert driver.classic_beat(old, "i") is ErrorCode.fenced_instance_id
    driver.move()
    assert list(driver.group.members) == ["new"]


def test_a_classic_member_that_does_not_rejoin_is_removed_and_cannot_bring_its_partitions_back(driver: Driver) -> None:
    old = driver.join(session_timeout_ms=60_000)
    driver.sync(old)
    driver.beat("new", 0)
    assert driver.classic_beat(old) is ErrorCode.rebalance_in_progress
    driver.advance(REBALANCE_MS)
    assert driver.beat("new", 2).assignment == ALL
    assert driver.join(old.member_id, owned=(0, 1, 2, 3)).error is ErrorCode.unknown_member_id


def test_a_rebalancing_classic_group_is_converted_only_after_its_rebalance(driver: Driver) -> None:
    old = driver.join()
    assert driver.beat("new", 0).error is ErrorCode.coordinator_load_in_progress
    driver.sync(old)
    assert driver.beat("new", 0).error is ErrorCode.none


def test_a_coordinator_that_lacks_a_topic_does_not_release_a_classic_members_partitions(driver: Driver) -> None:
    old = driver.join()
    driver.sync(old)
    driver.move(image=MetadataImage(1))
    assert driver.beat("new", 0).error is ErrorCode.coordinator_load_in_progress
    driver.move()
    driver.beat("new", 0)
    driver.move(image=MetadataImage(1))
    assert driver.join(old.member_id, owned=(0, 1, 2, 3)).error is ErrorCode.coordinator_load_in_progress


@pytest.mark.parametrize(
    ("fields", "assignment", "reason"),
    [
        ({"protocol_type": "connect"}, b"", "of type 'connect'"),
        ({"protocol": "stream"}, encode_assignment({})[:-4] + b"\0\0\0\1x", "custom assignor 'stream'"),
        ({}, b"\0\0\0\0\0\7", "can't be read"),
    ],
)
def test_a_group_that_needs_its_own_assignor_is_not_converted(driver: Driver, fields, assignment, reason) -> None:
    old = driver.join(**fields)
    driver.sync(old, b"")
    driver.group.members[old.member_id].assignment = assignment
    refused = driver.beat("new", 0)
    assert (refused.error, reason in refused.message) == (ErrorCode.group_id_not_found, True)
    assert driver.classic_beat(old) is ErrorCode.none


def test_a_classic_member_must_be_a_consumer_with_an_assignor_that_the_others_have(driver: Driver) -> None:
    driver.beat("new", 0)
    named = driver.join(knows_member_id=True)
    assert named.error is ErrorCode.member_id_required
    assert driver.join(named.member_id).error is ErrorCode.none
    for fields in ({"protocol": "other"}, {"protocol_type": "connect"}, {"protocols": (("range", b"?"),)}):
        assert driver.join(**fields).error is ErrorCode.inconsistent_group_protocol
    assert driver.join("new").error is driver.beat(named.member_id, 2).error is ErrorCode.unknown_member_id


def test_an_empty_group_takes_the_protocol_of_its_next_member(driver: Driver) -> None:
    driver.beat("new", 0)
    driver.beat("new", -1)
    old = driver.join(protocol_type="connect")
    assert (type(driver.group), old.generation) == (Group, 3)
    driver.coordinator.leave("g", [LeavingMember(member_id=old.member_id)], 0)
    driver.settle()
    assert (driver.beat("new", 0).epoch, type(driver.group)) == (5, ConsumerGroup)


# The stored format.

PREFIX = b"\0\3\0\x08consumer\0\0\0\4\xff\xff\xff\xff" + bytes(12)
HEADER = PREFIX + b'{"format":1,"first_epoch":%d,"assignment_epoch":4}'
MEMBER = PREFIX + (
    b'{"profile":{"instance_id":"i","rebalance_timeout_ms":9,"topic_names":["t"]},"epoch":4,"previous_epoch":3,'
    b'"target":{"%s":[0,1,2,3]},"assigned":{"%s":[0]},"revoking":{}}' % ((str(TOPIC_ID).encode(),) * 2)
)


def test_records_of_format_1_are_read(driver: Driver) -> None:
    driver.log = [(b"\0\2\0\1ga", MEMBER), (b"\0\2\0\1g", HEADER % 1)]
    driver.move()
    result = driver.beat("a", 4, instance_id="i")
    assert (result.epoch, result.assignment) == (4, ALL)


def test_each_record_begins_like_that_of_an_empty_classic_group(driver: Driver) -> None:
    """That is all that earlier versions read of it."""
    driver.two_members()
    for key, value in driver.log:
        assert key.startswith(encode_group_key("g"))
        assert (decode_group("g", value).protocol_type, decode_group("g", value).members) == ("consumer", ())


@pytest.mark.parametrize("group_value", [HEADER % 5, PREFIX, None])
def test_obsolete_member_records_are_ignored_and_deleted(driver: Driver, group_value) -> None:
    driver.log = [(encode_member_key("g", "a"), MEMBER), (encode_group_key("g"), group_value)]
    driver.move()
    assert driver.beat("a", 4).error is ErrorCode.unknown_member_id
    assert encode_member_key("g", "a") not in driver.live_keys()


@pytest.mark.parametrize(("extension", "reason"), [(b'{"format":2}', "upgrade this node"), (b"{", "can't be read")])
def test_a_later_format_or_a_damaged_record_is_refused(driver: Driver, extension: bytes, reason: str) -> None:
    driver.log = [(encode_group_key("g"), PREFIX + extension)]
    with pytest.raises(GroupRecordError, match=reason):
        driver.move()
