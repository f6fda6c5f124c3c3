"""Tests how a page's terminal sessions are parsed, and when their quoted output counts as matching."""

import pytest

from tests.support.machines import Step, is_quoted, steps_of


def test_a_block_is_read_as_commands_with_their_machines_and_what_they_print() -> None:
    block = "core-1$ sudo first\n$ second \\\n    --more\none\n two\nedge$ third | wc\n0\n"
    assert list(steps_of(block)) == [
        Step("core-1", "sudo first", ()),
        Step("", "second --more", ("one", " two")),
        Step("edge", "third | wc", ("0",)),
    ]


def test_output_before_the_first_prompt_is_a_mistake() -> None:
    with pytest.raises(AssertionError, match="before the first prompt"):
        list(steps_of("output\n$ command\n"))


PRINTED = 'first line\n{"at": "2026-05-01T06:00:00Z", "node": 3, "bytes": 120512}\nlost            0  of 8,000\n'


@pytest.mark.parametrize(
    "quoted",
    [
        ["first line"],
        ["...", "lost 0  of 9,999"],
        ['{..., "node": 3, "bytes": 777}', "lost ..."],
        ["first line", "lost 0 of 8,000"],
        [],
    ],
)
def test_what_was_printed_may_be_quoted_in_parts(quoted: list[str]) -> None:
    assert is_quoted(quoted, PRINTED)


@pytest.mark.parametrize(
    "quoted",
    [
        ["first"],
        ["lost 0 of 8,000", "first line"],
        ['{..., "node": 2, ...}'],
        ["lost 1 of 8,000"],
        ["first line", "first line"],
        ["lost 0 of 8"],
    ],
)
def test_what_was_not_printed_is_not_quoted(quoted: list[str]) -> None:
    assert not is_quoted(quoted, PRINTED)
