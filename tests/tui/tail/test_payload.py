"""Tests that no payload can affect the terminal."""

import json
import time
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.tui.tail.scripted import HOSTILE
from tidegate_tui.events.payload import (
    DUMP_BYTES_MAX,
    LINES_MAX,
    NotJsonError,
    PayloadKind,
    PayloadText,
    examine,
    guess,
    hex_dump,
    lay_out,
    one_line,
    payload_text,
)
from tidegate_tui.text import TextRole, plain, safe_text

DIRECTIONS_AND_INVISIBLES = (
    "\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069\u200b\u200c\u200d\u200e\u200f\ufeff\u061c"
)


def text_of(found: PayloadText) -> str:
    return "\n".join(plain(line) for line in found.lines)


def assert_safe(text: str) -> None:
    """Nothing but what takes up its cell and is seen in it, and line ends that we made."""
    for char in text.replace("\n", ""):
        assert char.isprintable(), repr(char)
        assert char not in DIRECTIONS_AND_INVISIBLES


@pytest.mark.parametrize("payload", HOSTILE)
def test_a_hostile_payload_is_shown_and_never_obeyed(payload: bytes | str) -> None:
    raw = payload if isinstance(payload, bytes) else payload.encode()
    found = payload_text(raw, 80)
    assert_safe(text_of(found))
    assert_safe("\n".join(found.notes))
    assert_safe(plain(one_line(raw, 200)))


@given(st.one_of(st.binary(max_size=400), st.text(max_size=200).map(lambda text: text.encode(errors="surrogatepass"))))
def test_whatever_the_bytes_are_the_text_is_safe(payload: bytes) -> None:
    assert_safe(text_of(payload_text(payload, 60)))
    assert_safe(plain(one_line(payload, 80)))


def test_an_escape_sequence_is_seen_as_its_characters() -> None:
    assert "\\x1b[2J" in text_of(payload_text(b"before \x1b[2J after", 80))


def test_markup_is_text() -> None:
    assert text_of(payload_text(b"[red]not red[/red]", 80)) == "[red]not red[/red]"


def test_direction_overrides_are_seen() -> None:
    assert "\\u202e" in text_of(payload_text("pay \u202eelif".encode(), 80))


def test_combining_marks_do_not_pile_up() -> None:
    text = safe_text("a" + "\u0301" * 50, 200)
    assert text.count("\u0301") == 2
    assert text.count("\\u0301") == 48


def test_letters_that_show_as_nothing_are_seen() -> None:
    assert safe_text("a\u3164b", 20) == "a\\u3164b"


def test_json_is_laid_out_a_value_a_line() -> None:
    found = payload_text(b'{"a":{"b":[1,2.50,-3e4]},"c":"x","d":{},"e":[]}', 80)
    assert found.kind is PayloadKind.JSON
    assert text_of(found).split("\n") == [
        "{",
        '  "a": {',
        '    "b": [1, 2.50, -3e4]',
        "  },",
        '  "c": "x",',
        '  "d": {},',
        '  "e": []',
        "}",
    ]


def test_keys_strings_numbers_and_words_have_inks_of_their_own() -> None:
    inks = {
        piece.text: piece.ink for line in payload_text(b'{"k": "s", "n": 1, "t": true}', 80).lines for piece in line
    }
    assert (inks['"k"'], inks['"s"'], inks["1"], inks["true"]) == (
        TextRole.KEY,
        TextRole.STRING,
        TextRole.NUMBER,
        TextRole.WORD,
    )


JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=6) | st.dictionaries(st.text(), inner, max_size=6),
    max_leaves=25,
)


@pytest.mark.slow
@given(JSON_VALUES)
def test_laid_out_json_says_what_was_sent(value: Any) -> None:
    text = json.dumps(value)
    laid_out = "\n".join(plain(line) for line in lay_out(text).lines)
    assert_safe(laid_out)
    # What is not printable stands escaped: as JSON's \uXXXX where Python's escape is the same, so it reads back.
    if "\\x" not in laid_out and "\\U" not in laid_out:
        assert json.loads(laid_out) == value


def test_a_number_is_shown_as_it_was_written_however_long() -> None:
    digits = "9" * 1_500
    assert digits in text_of(payload_text(b'{"big": ' + digits.encode() + b"}", 80))


def test_a_key_that_is_there_twice_is_shown_twice_and_said() -> None:
    found = payload_text(b'{"a": 1, "a": 2}', 80)
    assert text_of(found).count('"a"') == 2
    assert any("'a'" in note for note in found.notes)


def test_an_object_of_many_doubled_keys_takes_no_long_time() -> None:
    payload = b"{" + b",".join(b'"a":1' for _ in range(40_000)) + b"}"
    started_s = time.process_time()
    payload_text(payload, 80)
    assert time.process_time() - started_s < 5


def test_not_a_number_is_shown_and_said_to_be_beyond_the_standard() -> None:
    found = payload_text(b'{"a": NaN}', 80)
    assert found.kind is PayloadKind.JSON
    assert any("NaN" in note for note in found.notes)


def test_json_nested_too_deeply_is_text() -> None:
    found = payload_text(b"[" * 100_000, 80)
    assert found.kind is PayloadKind.TEXT
    assert found.notes


def test_deep_json_keeps_its_indent_within_the_view() -> None:
    depth = 200
    found = payload_text(b'{"a":' * depth + b"1" + b"}" * depth, 80)
    assert found.kind is PayloadKind.JSON
    assert max(len(plain(line)) for line in found.lines) < 80


def test_json_of_too_many_lines_is_cut_and_said() -> None:
    found = payload_text(json.dumps({f"key {number}": number for number in range(5_000)}).encode(), 80)
    assert len(found.lines) == LINES_MAX
    assert any("2,000" in note for note in found.notes)


def test_a_long_string_is_cut_with_its_rest_counted() -> None:
    assert "98,002 more characters" in text_of(payload_text(json.dumps("z" * 100_000).encode(), 80))


@pytest.mark.parametrize("wrong", ['{"a": }', "{'a': 1}", '{"a": 1', "[1,]"])
def test_what_is_almost_json_is_text_and_says_why(wrong: str) -> None:
    with pytest.raises(NotJsonError):
        examine(wrong)
    found = payload_text(wrong.encode(), 80)
    assert found.kind is PayloadKind.TEXT
    assert found.notes[0].startswith("not JSON")


@pytest.mark.parametrize("fill", [b"x", b"\x00", b"[", b'{"a":1},', "é".encode(), b"\n", b'"'])
def test_ten_megabytes_take_bounded_time_and_lines(fill: bytes) -> None:
    payload = fill * (10_000_000 // len(fill))
    started_s = time.process_time()
    found = payload_text(payload, 80)
    assert time.process_time() - started_s < 2
    assert len(found.lines) <= LINES_MAX
    assert found.cut_bytes > 9_000_000


def test_bytes_of_a_cut_text_are_counted_exactly() -> None:
    found = payload_text(("é" * 100_000).encode(), 80)
    assert found.kind is PayloadKind.TEXT
    assert found.cut_bytes == 200_000 - 2 * 65_536


def test_binary_is_dumped_and_its_rest_counted() -> None:
    found = payload_text(bytes(range(256)) * 100, 80)
    assert found.kind is PayloadKind.BINARY
    assert plain(found.lines[0]).startswith("000000  00 01 02 03")
    assert found.cut_bytes == 25_600 - DUMP_BYTES_MAX


def test_a_dump_fits_its_view() -> None:
    for columns in (40, 77, 78, 120):
        assert max(len(plain(line)) for line in hex_dump(bytes(range(256)), columns)) <= max(columns, 48)


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b"\x1f\x8b\x08\x00", "gzip"),
        (b"\x28\xb5\x2f\xfd\x00", "zstd"),
        (b"\x89PNG\r\n\x1a\n", "PNG"),
        (b"\x00\x00\xac\x41", "float32 little-endian 21.5"),
        (b"\x81\xa4temp\x15", "MessagePack"),
        (b"\xa1\x64temp\x15", "CBOR"),
        (b"\x9c\x91\xff\x80\x80", ""),
    ],
)
def test_what_bytes_may_be_is_guessed(data: bytes, words: str) -> None:
    assert words in guess(data)
    assert bool(guess(data)) == bool(words)


def test_an_empty_payload_says_so() -> None:
    assert text_of(payload_text(b"", 80)) == "no payload"
