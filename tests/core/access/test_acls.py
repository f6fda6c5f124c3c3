"""Tests ACL decisions against a model that evaluates each ACL as KIP-11 and KIP-290 describe."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.core.access.strategies import HOSTS, NAMES, PRINCIPALS, acls
from tidegate_wire.kafka.acls import (
    MATCH,
    Acl,
    AclBook,
    AclFilter,
    Operation,
    PatternType,
    Permission,
    ResourceType,
)

who = st.tuples(st.sampled_from(PRINCIPALS[:2]), st.sampled_from(HOSTS[:2]))


def book_of(*given_acls: Acl) -> AclBook:
    book = AclBook()
    for acl in given_acls:
        book.add(acl)
    return book


def is_about(acl: Acl, principal: str, host: str, resource: ResourceType, name: str) -> bool:
    is_named = name.startswith(acl.name) if acl.pattern is PatternType.PREFIXED else acl.name in {name, "*"}
    return is_named and acl.resource == resource and acl.principal in {principal, "User:*"} and acl.host in {host, "*"}


def naive(all_acls: list[Acl], who: tuple[str, str], operation: Operation, resource: ResourceType, name: str) -> bool:
    about = [acl for acl in all_acls if is_about(acl, *who, resource, name)]
    if any(acl.permission is Permission.DENY and acl.operation in {operation, Operation.ALL} for acl in about):
        return False
    enough = {operation, Operation.ALL}
    if operation is Operation.DESCRIBE:
        enough |= {Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER}
    if operation is Operation.DESCRIBE_CONFIGS:
        enough |= {Operation.ALTER_CONFIGS}
    return any(acl.permission is Permission.ALLOW and acl.operation in enough for acl in about)


@given(
    st.lists(acls, max_size=12), who, st.sampled_from(Operation), st.sampled_from(ResourceType), st.sampled_from(NAMES)
)
def test_decisions_are_those_of_the_model(
    all_acls: list[Acl], who: tuple[str, str], operation: Operation, resource: ResourceType, name: str
) -> None:
    assert book_of(*all_acls).allows(*who, operation, resource, name) == naive(all_acls, who, operation, resource, name)


@given(st.lists(acls, max_size=12), who, st.sampled_from(Operation), st.sampled_from(ResourceType))
def test_something_is_allowed_if_there_is_a_name_for_it(
    all_acls: list[Acl], who: tuple[str, str], operation: Operation, resource: ResourceType
) -> None:
    names = [name + end for name in (*NAMES, "") for end in ("", "?") if name + end not in {"", "*"}]
    expected = any(naive(all_acls, who, operation, resource, name) for name in names)
    assert book_of(*all_acls).allows_any(*who, operation, resource) == expected


@given(st.lists(st.tuples(st.booleans(), acls), max_size=30))
def test_what_is_left_after_changes_decides_as_if_it_alone_had_ever_been(changes: list[tuple[bool, Acl]]) -> None:
    book, left = AclBook(), dict[Acl, None]()
    for adds, acl in changes:
        version, before = book.version, set(book)
        if adds:
            book.add(acl)
            left[acl] = None
        else:
            book.remove(acl)
            left.pop(acl, None)
        assert (book.version > version) == (set(book) != before)
    assert list(book) == list(left)
    assert len(book) == len(left)
    assert book._by_pattern == book_of(*left)._by_pattern


@given(acls)
def test_an_acl_is_read_as_it_was_written(acl: Acl) -> None:
    assert Acl.from_words(acl.to_words()) == acl
    assert AclFilter(*acl).takes(acl)
    assert AclFilter(1, 1, None, None, None, 1, 1).takes(acl)


@given(acls, st.sampled_from(NAMES[1:]))
def test_a_match_takes_the_patterns_that_a_name_falls_under(acl: Acl, name: str) -> None:
    wanted = AclFilter(1, MATCH, name, None, None, 1, 1)
    assert wanted.takes(acl) == is_about(acl, acl.principal, acl.host, acl.resource, name)


@pytest.mark.parametrize(
    ("change", "takes"),
    [
        ({"resource": ResourceType.GROUP}, False),
        ({"pattern": PatternType.PREFIXED}, False),
        ({"name": "event"}, False),
        ({"name": None}, True),
        ({"principal": "User:b"}, False),
        ({"host": "10.0.0.1"}, False),
        ({"operation": Operation.ALL}, False),
        ({"permission": Permission.DENY}, False),
    ],
)
def test_each_part_of_a_filter_counts(change: dict[str, object], takes: bool) -> None:
    acl = Acl(ResourceType.TOPIC, PatternType.LITERAL, "events", "User:a", "*", Operation.READ, Permission.ALLOW)
    wanted = AclFilter(*acl)._replace(**change)  # type: ignore[arg-type]  # one of its fields
    assert wanted.takes(acl) == takes
