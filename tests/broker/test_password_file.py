"""Tests that password files written by mosquitto_passwd can be read, and that mosquitto reads those written here."""

import subprocess
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.peers import require_peer
from tidegate_broker.password_file import (
    ITERATIONS_MAX,
    MISTAKES_MAX,
    USERNAME_BYTES_MAX,
    PasswordHash,
    UnsupportedAccountError,
    parse_passwords,
    scan_passwords,
    with_password,
)
from tidegate_wire.errors import ConfigError

SALT = bytes(range(12))
GOOD = PasswordHash.of(b"secret", SALT, 101)

NAMES = st.text(min_size=1, max_size=20).filter(
    lambda name: name.isprintable() and ":" not in name and name[0] != "#" and name.strip() == name
)


@given(st.binary(max_size=40), st.binary(min_size=1, max_size=64), st.none() | st.integers(1, 50), st.binary())
def test_a_hash_is_read_as_it_was_written_and_matches_its_password_alone(
    password: bytes, salt: bytes, iterations: int | None, other: bytes
) -> None:
    kept = PasswordHash.of(password, salt, iterations)
    assert PasswordHash.parse(str(kept)) == kept
    assert kept.matches(password)
    # HMAC fills a key up with zeros: such passwords are the same to PBKDF2
    if other.rstrip(b"\0") != password.rstrip(b"\0"):
        assert not kept.matches(other)


@pytest.mark.slow
@given(st.lists(st.tuples(NAMES, st.binary(min_size=12, max_size=12)), max_size=12))
def test_a_user_has_the_password_that_was_written_last(changes: list[tuple[str, bytes]]) -> None:
    text = "# by hand\n\n"
    expected: dict[str, PasswordHash] = {}
    for name, salt in changes:
        expected[name] = PasswordHash.of(b"x", salt, 1)
        text = with_password(text, name, expected[name])
    assert parse_passwords(text, "file") == expected
    assert text.startswith("# by hand\n\n")


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("ann", "there is no colon"),
        (f":{GOOD}", "'' is not a valid user name"),
        (f"{'x' * (USERNAME_BYTES_MAX + 1)}:{GOOD}", "is not a valid user name"),
        ("ann:secret", "ann: it is not a mosquitto_passwd hash"),
        ("ann:$argon2id$v=19$m=47104,t=1,p=1$c2FsdA$aGFzaA", "ann: it is an argon2 hash of mosquitto 2.1"),
        (f"ann:{str(GOOD).replace('$101$', '$0$')}", "it has 0 iterations"),
        (f"ann:{str(GOOD).replace('$101$', f'${ITERATIONS_MAX + 1}$')}", f"1 to {ITERATIONS_MAX} are allowed"),
        (f"ann:{str(GOOD).replace('$101$', '$')}", "not a mosquitto_passwd hash"),
        (f"ann:$7${'9' * 5000}$c2FsdA==$aGFzaA==", "not a mosquitto_passwd hash"),
        (f"ann:{str(GOOD)[:-5]}", "its hash is damaged"),
        (f"bob:{GOOD}", "bob is there twice"),
    ],
)
def test_a_line_that_is_no_account_is_named(line: str, reason: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_passwords(f"# accounts\nbob:{GOOD}\n{line}\n", "passwords")
    assert str(caught.value).startswith("passwords, line 3: ")
    assert reason in str(caught.value)


@given(st.text())
def test_any_text_is_read_or_refused(text: str) -> None:
    with suppress(ConfigError):
        parse_passwords(text, "file")


def test_scanning_skips_wrong_lines_and_keeps_the_last_account_of_a_user() -> None:
    new = PasswordHash.of(b"new", SALT, 1)
    text = f"ann:{GOOD}\nstray\nann:{new}:a remark\nann:plain\nbob:{GOOD}\nbob:$argon2id$v=19$m=8$c2FsdA$aGFzaA\n"
    accounts, mistakes = scan_passwords(text, "file")
    assert accounts == {"ann": new}
    assert [type(mistake) for mistake in mistakes] == [ConfigError] * 3 + [UnsupportedAccountError]


def test_a_new_password_replaces_every_line_of_the_user() -> None:
    new = PasswordHash.of(b"new", SALT, 1)
    assert with_password(f"ann:{GOOD}\n#\nann:{GOOD}\n", "ann", new) == f"ann:{new}\n#\n"


@pytest.mark.parametrize("seed", range(3))
def test_no_wrong_line_costs_another_account(seed: int) -> None:
    rng = Random(seed)
    pieces = ("x", ":", "$", "$7$", "$6$", "101", "²", "٣", "9" * 5_000, "é", "=", "\x1b", "A" * 100_000, str(GOOD))
    lines = ["".join(rng.choices(pieces, k=rng.randint(1, 6))) for _ in range(500)]
    accounts, mistakes = scan_passwords("\n".join([*lines, f"ann:{GOOD}"]), "file")
    assert accounts["ann"] == GOOD
    assert MISTAKES_MAX <= len(mistakes) <= 2 * MISTAKES_MAX
    assert max(len(str(mistake)) for mistake in mistakes) < 500


@pytest.mark.peer("mosquitto_passwd")
def test_what_mosquitto_passwd_writes_is_read(tmp_path: Path) -> None:
    tool, file = require_peer("mosquitto_passwd"), tmp_path / "passwords"
    subprocess.run([tool, "-c", "-b", file, "new", "first pass"], check=True, timeout=20)
    subprocess.run([tool, "-H", "sha512", "-b", file, "old", "zweites Paßwort"], check=True, timeout=20)
    accounts = parse_passwords(file.read_text(), "passwords")
    assert accounts["new"].matches(b"first pass")
    assert accounts["old"].matches("zweites Paßwort".encode())
    assert not accounts["old"].matches(b"first pass")
