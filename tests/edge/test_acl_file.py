"""Tests the rules of mosquitto's ACL file, and the lines that are not valid rules."""

from contextlib import suppress
from random import Random
from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate_broker.access import Client
from tidegate_edge.devices.acl_file import Dialect, Right, parse_acl
from tidegate_wire.errors import ConfigError

FILE = """\
# for those without a name
topic read status/#
topic deny status/secret

user boiler
topic write  sensors/boiler/#
topic sensors/boiler/both
topic deny sensors/boiler/off
topic read $SYS/#
topic readwrite with a space

user night shift
topic read sensors/+/alarm

user boiler
topic read late/addition

pattern write devices/%u/up
pattern read devices/%c/%u/down
pattern deny devices/%u/off
pattern readwrite devices/%u/#
"""

BOILER = Client("b-1", "boiler")
NOBODY = Client("c", None)


@pytest.mark.parametrize(
    ("client", "topic", "rights"),
    [
        (NOBODY, "status/pump", "r"),
        (NOBODY, "status", "r"),
        (NOBODY, "status/secret", ""),
        (NOBODY, "sensors/boiler/t", ""),
        (NOBODY, "devices/%u/up", ""),
        (BOILER, "status/pump", ""),
        (BOILER, "sensors/boiler/t", "w"),
        (BOILER, "sensors/boiler/both", "rw"),
        (BOILER, "sensors/boiler/off", ""),
        (BOILER, "$SYS/broker/uptime", "r"),
        (BOILER, "with a space", "rw"),
        (BOILER, "late/addition", "r"),
        (BOILER, "devices/boiler/up", "rw"),
        (BOILER, "devices/boiler/off", ""),
        (BOILER, "devices/other/up", ""),
        (BOILER, "devices/b-1/boiler/down", "r"),
        (Client("n", "night shift"), "sensors/any/alarm", "r"),
        (Client("n", "+"), "devices/other/up", ""),
        (Client("#", "boiler"), "devices/boiler/up", ""),
        (Client("a/b", "boiler"), "devices/a/b/boiler/down", ""),
    ],
)
def test_what_a_file_allows(client: Client, topic: str, rights: str) -> None:
    rules = parse_acl(FILE, "acl")
    assert rules.allow(client, Right.READ, topic) == ("r" in rights)
    assert rules.allow(client, Right.WRITE, topic) == ("w" in rights)


@pytest.mark.parametrize(
    ("username", "topic", "allowed_in"),
    [
        ("plug", "tele/dev_plug/power", {"tidegate", "mosquitto-2.0"}),
        ("plug", "tele/dev_%u/power", {"mosquitto-2.1"}),
        (None, "tele/dev_/power", set()),
        ("%c", "tele/dev_id/power", set()),
        ("hall/1", "hall/1/power", {"mosquitto-2.0"}),
        ("$SYS", "$SYS/uptime", {"tidegate", "mosquitto-2.0"}),
        ("guest", "notes/about-guest", {"mosquitto-2.1"}),
    ],
)
def test_each_dialect_fills_in_names_in_its_own_way(username, topic, allowed_in) -> None:
    text = "pattern tele/dev_%u/#\npattern %u/#\npattern notes/#\npattern deny notes/about-%u\n"
    for dialect in get_args(Dialect):
        allowed = parse_acl(text, "acl", dialect).allow(Client("id", username), Right.WRITE, topic)
        assert allowed == (dialect in allowed_in), dialect


def test_a_rule_may_name_shared_subscriptions() -> None:
    assert not parse_acl("topic read $share/#\ntopic read $share/+/a\n", "acl").allow(NOBODY, Right.READ, "a")


@pytest.mark.parametrize("seed", range(3))
def test_any_rules_are_refused_or_give_a_verdict(seed: int) -> None:
    rng = Random(seed)
    pieces = ("%u", "%c", "%", "/", "/", "+", "#", "$share/", "a", " ", "\t", "\\1", "é", "a/" * 50_000)
    starts = ("topic ", "pattern ", "pattern deny ", "user ", "")
    verdicts = set()
    for _ in range(150):
        text, name, topic = ("".join(rng.choices(pieces, k=rng.randint(1, 3))) for _ in range(3))
        try:
            rules = parse_acl(f"pattern a/#\n{rng.choice(starts)}{text}", "acl", rng.choice(get_args(Dialect)))
        except ConfigError as error:
            verdicts.add(str(error)[:11])
            assert len(str(error)) < 300  # noqa: PT017 # most inputs raise nothing
        else:
            verdicts.add(rules.allow(Client(name[:256], name[:256]), Right.READ, topic))
    assert verdicts == {True, False, "acl, line 2"}


def test_an_empty_file_allows_nothing() -> None:
    assert not parse_acl("", "acl").allow(NOBODY, Right.READ, "t")


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("topic", "topic needs a value after it"),
        ("user  ", "user needs a value after it"),
        ("topic\tread t", "is not user, topic or pattern"),
        ("topic write/read t", "'write/read' is not read, write, readwrite or deny"),
        ("pattern read a/#/b", "is not a topic filter"),
        ("allow everything", "'allow' is not user, topic or pattern"),
        (" # a comment begins its line", "'#' is not user"),
    ],
)
def test_a_line_that_is_no_rule_is_named(line: str, reason: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_acl(f"user ann\n\n{line}\n", "acl")
    assert str(caught.value).startswith("acl, line 3: ")
    assert reason in str(caught.value)


@given(st.text())
def test_any_text_is_read_or_refused(text: str) -> None:
    with suppress(ConfigError):
        parse_acl(text, "file")
