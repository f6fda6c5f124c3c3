"""The filter line: what it lets through, and where it says it is wrong."""

import json
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.tui.tail.scripted import event
from tidegate_tui.events.filter import (
    FILTER_CHARS_MAX,
    TERMS_MAX,
    Comparison,
    EventFilter,
    FilterError,
    Operator,
    parse,
    quoted,
    topic_matches,
)
from tidegate_values.event import Event
from tidegate_wire.mqtt.topics import TopicTree

WARM = event(
    {"temperature": 71.5, "status": "ok", "a": {"b": None, "list": [4, 5]}, "on": True, "device": "inner", "n": 3},
    device="oslo-3/pump-1",
    topic="plant/oslo/pump-1/state",
    edge="oslo-3",
    number=7,
)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "   ",
        "temperature > 70",
        "temperature>70",
        "temperature >= 71.5 and temperature <= 71.5",
        'status = "ok"',
        "status == ok",
        'status ~ "^o"',
        "status ~ /^o/",
        'status != "bad"',
        "a.b = null",
        "a.list.1 = 5",
        "on = true",
        "n != true",
        "device = oslo-3/pump-1",
        "device = oslo-*",
        "device ~ pump-[0-9]",
        ".device = inner",
        "edge = oslo-3",
        "edge != bergen-1",
        "topic = plant/+/pump-1/#",
        "topic = #",
        "topic != plant/bergen/#",
        "topic ~ pump",
        "partition = 1",
        "offset >= 1800007",
        "sequence < 1204008",
        "PUMP",
        '"status"',
        "/temp\\w+/",
        "/\\/|ok/",
        "temperature > 70 and status = ok && edge = oslo-3",
        "temperature > 70 status = ok",
        'status > "aa"',
    ],
)
def test_lets_the_event_through(text: str) -> None:
    assert EventFilter(text).matches(WARM)


@pytest.mark.parametrize(
    "text",
    [
        "temperature > 71.5",
        "temperature = warm",
        'temperature = "71.5"',
        "status > 3",
        "status < 3",
        "a.b != null",
        "a.c = null",
        "a.list.2 = 5",
        "missing != 1",
        "on = 1",
        "n = true",
        "device = oslo-3",
        'device = "oslo-*"',
        "device != oslo-*",
        ".device = oslo-3/pump-1",
        "topic = plant/+/state",
        "topic = plant/oslo",
        "partition = 2",
        "nowhere",
        "/^nowhere$/",
        "temperature > 70 and status = bad",
    ],
)
def test_keeps_the_event_out(text: str) -> None:
    assert not EventFilter(text).matches(WARM)


@pytest.mark.parametrize(
    ("text", "position", "words"),
    [
        ("temperature >", 13, "a value"),
        ("> 70", 0, "a name"),
        ("a = 1 and", 6, "after 'and'"),
        ("and a = 1", 0, "before 'and'"),
        ("a = 1 or b = 2", 6, "'or'"),
        ('status = "ok', 9, "closing quote"),
        ("/never ends", 0, "closing /"),
        ("x and /a(b/", 6, "missing )"),
        ("/(a)\\1/", 0, "invalid escape"),
        ("device ~ [", 9, "missing ]"),
        ("topic = plant/#/x", 8, "whole levels"),
        ("device > x", 0, "compared with"),
        ("partition = many", 12, "whole number"),
        ("offset ~ 3", 0, "number"),
        ("a = = 3", 4, "operator"),
        ("a ! b", 2, "!"),
        ("on > true", 0, "numbers and text"),
    ],
)
def test_says_where_it_is_wrong(text: str, position: int, words: str) -> None:
    with pytest.raises(FilterError) as caught:
        EventFilter(text)
    assert caught.value.position == position
    assert caught.value.pointer == " " * position + "^"
    assert words in str(caught.value)
    assert caught.value.hint


def test_a_filter_too_long_is_refused() -> None:
    with pytest.raises(FilterError):
        parse("x" * (FILTER_CHARS_MAX + 1))
    with pytest.raises(FilterError):
        parse("x " * (TERMS_MAX + 1))


@given(st.text(max_size=60))
def test_any_line_is_a_filter_or_says_where_not(text: str) -> None:
    position = 0
    try:
        EventFilter(text).matches(WARM)
    except FilterError as error:
        position = error.position
    assert 0 <= position <= len(text)


WORDS = st.from_regex(r"[^\s=!<>~\"/][^\s=!<>~\"]*", fullmatch=True).filter(
    lambda word: word.lower() not in ("and", "or", "&&", "||")
)


@given(
    st.lists(
        st.tuples(
            WORDS,
            st.sampled_from(list(Operator)),
            st.text(max_size=20),
        ),
        min_size=1,
        max_size=5,
    )
)
def test_what_is_written_is_what_is_read(terms: list[tuple[str, Operator, str]]) -> None:
    written = " and ".join(f"{name}{operator.value}{quoted(value)}" for name, operator, value in terms)
    if len(written) > FILTER_CHARS_MAX:
        return
    read = [(term.name, term.operator, term.value.text) for term in parse(written) if isinstance(term, Comparison)]
    assert read == terms


LEVEL = st.sampled_from(["plant", "oslo", "", "$SYS", "+", "temp"])


@given(
    st.lists(LEVEL, min_size=1, max_size=4),
    st.booleans(),
    st.lists(LEVEL.filter(lambda level: level != "+"), min_size=1, max_size=4),
)
def test_topics_match_as_the_endpoint_matches_them(pattern: list[str], rest: bool, topic: list[str]) -> None:
    topic_filter = "/".join([*pattern, "#"] if rest else pattern)
    tree: TopicTree[bool] = TopicTree()
    tree.set(topic_filter, True)
    assert topic_matches(topic_filter.split("/"), "/".join(topic)) == bool(tree.matching("/".join(topic)))


def test_a_pattern_made_to_run_for_ever_does_not() -> None:
    victim = event(b"a" * 60_000 + b"!")
    started_s = time.process_time()
    for pattern in ("(a+)+$", "(a|aa)+$", "(a|a?)+c", "(.*)*x", "(a*)*b"):
        assert not EventFilter(f"/{pattern}/").matches(victim)
    assert time.process_time() - started_s < 5


def test_a_pattern_that_would_take_too_much_memory_is_refused() -> None:
    with pytest.raises(FilterError):
        EventFilter("/((x{1000}){1000}){1000}/")


@pytest.mark.parametrize("payload", [b"", b"\xff\xfe", b"[" * 9_000, b"{", b'"text"', b"7", b"9" * 9_000, b"[1,2]"])
def test_payloads_without_fields_have_none(payload: bytes) -> None:
    assert not EventFilter("a.b > 1").matches(event(payload))


def test_a_payload_that_is_one_number_is_compared_by_a_dot() -> None:
    assert EventFilter(". > 20").matches(event(b"21.5"))
    assert not EventFilter(". > 22").matches(event(b"21.5"))


def test_a_record_that_no_edge_wrote_can_be_filtered() -> None:
    record = Event(
        stream="s", partition=0, offset=5, device="", event_time_ms=-1, payload=json.dumps({"a": 1}).encode()
    )
    assert EventFilter("a = 1 and offset = 5").matches(record)
    assert not EventFilter("sequence > 0").matches(record)
    assert not EventFilter("topic = plant/#").matches(record)
