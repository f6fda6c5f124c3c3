"""Tests the caching of a client's authorization decisions, and the logging of refusals."""

import pytest
from structlog.testing import capture_logs

from tidegate_core.front.access.rights import DECISIONS_MAX, REFUSALS_AGAIN_MS, REFUSALS_LOGGED_MAX, RefusalLog, Rights
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_wire.kafka.acls import Acl, AclBook, Operation, PatternType, Permission, ResourceType
from tidegate_wire.kafka.messages import ErrorCode

READ, TOPIC = Operation.READ, ResourceType.TOPIC
READ_EVENTS = Acl(TOPIC, PatternType.LITERAL, "events", "User:a", "*", READ, Permission.ALLOW)


class Clock:
    now_ms = 1_000_000

    def __call__(self) -> int:
        return self.now_ms


class CountingBook(AclBook):
    decided = 0

    def allows(self, principal: str, host: str, operation: Operation, resource: ResourceType, name: str) -> bool:
        self.decided += 1
        return super().allows(principal, host, operation, resource, name)


def test_a_decision_is_made_once_until_an_acl_changes() -> None:
    book = CountingBook()
    rights = Rights("User:a", "h", book, RefusalLog(Clock()))
    for change, is_allowed in ((book.add, True), (book.remove, False), (book.add, True)):
        change(READ_EVENTS)
        decided = book.decided
        assert [rights.allow(READ, TOPIC, "events") for _ in range(5)] == [is_allowed] * 5
        assert book.decided == decided + 1


def test_few_decisions_are_kept_and_none_for_a_name_that_is_too_long() -> None:
    rights = Rights("User:a", "h", AclBook(), RefusalLog(Clock()))
    for number in range(3 * DECISIONS_MAX):
        rights.allow(READ, TOPIC, str(number))
    rights.allow(READ, ResourceType.GROUP, "g" * 30_000)
    assert 0 < len(rights._decisions) <= DECISIONS_MAX
    assert max(len(name or "") for _, _, name in rights._decisions) < 10


@pytest.mark.parametrize(
    ("resource", "code"),
    [
        (ResourceType.TOPIC, ErrorCode.topic_authorization_failed),
        (ResourceType.GROUP, ErrorCode.group_authorization_failed),
        (ResourceType.CLUSTER, ErrorCode.cluster_authorization_failed),
    ],
)
def test_a_refusal_says_who_and_what(resource: ResourceType, code: ErrorCode) -> None:
    rights = Rights("User:a", "10.0.0.1", AclBook(), RefusalLog(Clock()))
    with capture_logs() as logs, pytest.raises(KafkaError, match="User:a may not alter configs") as raised:
        rights.check(Operation.ALTER_CONFIGS, resource, "x")
    assert raised.value.code is code
    assert [(line["principal"], line["host"], line["missing"]) for line in logs] == [
        ("User:a", "10.0.0.1", f"ALTER_CONFIGS on {resource.name} x")
    ]


def test_a_refusal_is_logged_once_in_a_while_and_a_flood_is_counted() -> None:
    clock = Clock()
    log = RefusalLog(clock)
    with capture_logs() as logs:
        for _ in range(10):
            log.note("User:a", "h", READ, TOPIC, "events")
        assert len(logs) == 1
        for number in range(REFUSALS_LOGGED_MAX + 20):
            log.note("User:a", "h", READ, TOPIC, str(number))
        assert len(logs) == REFUSALS_LOGGED_MAX
        clock.now_ms += REFUSALS_AGAIN_MS
        log.note("User:a", "h", READ, TOPIC, "events")
    assert [line["event"] for line in logs[REFUSALS_LOGGED_MAX:]] == ["more_access_refused", "access_refused"]
    assert logs[REFUSALS_LOGGED_MAX]["count"] == 21
