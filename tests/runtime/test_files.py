"""Tests reading text files in the encodings that editors save."""

import pytest

from tidegate_runtime.files import decode_text, read_text
from tidegate_wire.errors import ConfigError

TEXT = "user kühler\n\ntopic read süd/#\n"


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_every_spelling_gives_the_same_text(encoding, end):
    assert decode_text(TEXT.replace("\n", end).encode(encoding), source="acl") == TEXT


def test_a_code_page_is_not_guessed_where_it_would_change_a_name():
    assert decode_text("# Süd\nuser a".encode("cp1252"), source="acl") == "# Süd\nuser a\n"
    assert decode_text(TEXT.encode("cp1252"), source="acl", code_page="cp1252") == TEXT
    with pytest.raises(ConfigError, match="acl:1: byte 7 of the line is not UTF-8"):
        decode_text(TEXT.encode("cp1252"), source="acl")


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (b"PK\x03\x04abc", "office document"),
        (b"user a\n\0\0\0\0", ":2: holds a zero byte"),
        ("user".encode("utf-16")[:-1], "starts as UTF-16"),
        (b"x" * 101, "is larger"),
    ],
)
def test_what_is_no_text_is_named(tmp_path, content, words):
    (tmp_path / "acl").write_bytes(content)
    with pytest.raises(ConfigError, match=words):
        read_text(tmp_path / "acl", bytes_max=100)
