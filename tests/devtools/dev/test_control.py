"""Tests the control protocol of `tidegate dev`: valid commands round-trip, and invalid ones get a clear refusal."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate_devtools.dev import control
from tidegate_devtools.dev.errors import CommandRefusedError

COMMANDS = st.one_of(
    st.just(control.Status()),
    st.just(control.Stop()),
    st.just(control.RestoreUplink()),
    st.builds(
        control.Kill,
        part=st.text(),
        down_s=st.floats(0, control.DOWN_S_MAX, exclude_min=True, allow_subnormal=False),
    ),
    st.builds(control.CutUplink, seconds=st.floats(0, control.CUT_S_MAX, exclude_min=True, allow_subnormal=False)),
)


@given(COMMANDS)
def test_a_command_arrives_as_it_was_sent_on_one_line(command: control.Command) -> None:
    line = control.encode_command(command)
    assert line.endswith(b"\n")
    assert line.count(b"\n") == 1
    assert control.decode_command(line) == command


@given(st.binary(max_size=200))
def test_noise_is_refused(line: bytes) -> None:
    with pytest.raises(CommandRefusedError):
        control.decode_command(line)


@pytest.mark.parametrize(
    "fields",
    [
        [],
        "status",
        {},
        {"command": None},
        {"command": "format-disk"},
        {"command": "kill"},
        {"command": "kill", "part": 2, "down_s": 1},
        {"command": "kill", "part": "core-1"},
        {"command": "kill", "part": "core-1", "down_s": 0},
        {"command": "kill", "part": "core-1", "down_s": control.DOWN_S_MAX + 1},
        {"command": "cut-uplink"},
        {"command": "cut-uplink", "seconds": "10"},
        {"command": "cut-uplink", "seconds": True},
        {"command": "cut-uplink", "seconds": -1},
        {"command": "cut-uplink", "seconds": float("nan")},
        {"command": "cut-uplink", "seconds": float("inf")},
    ],
)
def test_what_asks_for_nothing_or_too_much_is_refused(fields: Any) -> None:
    with pytest.raises(CommandRefusedError):
        control.decode_command(json.dumps(fields).encode())


def test_an_answer_arrives_without_the_sign_that_it_is_one() -> None:
    assert control.decode_answer(control.encode_answer({"at_s": 1.5})) == {"at_s": 1.5}


def test_a_refusal_arrives_with_its_reason_and_hint() -> None:
    line = control.encode_refusal(CommandRefusedError("core-1 is down already", hint="wait"))
    with pytest.raises(CommandRefusedError, match="core-1 is down already") as refused:
        control.decode_answer(line)
    assert refused.value.hint == "wait"


def test_an_answer_that_is_none_is_a_refusal() -> None:
    for line in (b"", b"null\n", b"{}\n", b'{"ok": 1}\n'):
        with pytest.raises(CommandRefusedError):
            control.decode_answer(line)
