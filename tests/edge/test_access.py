"""Tests which clients an edge admits, and what happens when its password and ACL files change."""

import asyncio
import os
from collections.abc import Set
from pathlib import Path

import pytest
import structlog

from tests.support.waiting import until
from tidegate_broker.access import Client, Login
from tidegate_broker.password_file import ITERATIONS_MAX, PasswordHash, with_password
from tidegate_edge.devices import access as access_module
from tidegate_edge.devices.access import DeviceAccess
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.errors import ProtocolViolationError, ReasonCode

SALT = bytes(12)
ANN = PasswordHash.of(b"ann's", SALT, 2)
BOB = PasswordHash.of(b"bob's", SALT, 1)
ACCOUNTS = with_password(with_password("", "ann", ANN), "bob", BOB)


@pytest.fixture
def hashed(monkeypatch: pytest.MonkeyPatch) -> list[int | None]:
    """The iterations of each password that was looked at the slow way."""
    looked: list[int | None] = []
    matches = PasswordHash.matches

    def counted(self: PasswordHash, password: bytes) -> bool:
        looked.append(self.iterations)
        return matches(self, password)

    monkeypatch.setattr(PasswordHash, "matches", counted)
    return looked


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "passwords"
    write(path, ACCOUNTS)
    return path


def write(path: Path, text: str) -> None:
    path.write_text(text)


def access_of(
    password_file: Path | None = None, acl_file: Path | None = None, *, renames: bool = False
) -> DeviceAccess:
    return DeviceAccess(password_file, acl_file, use_username_as_clientid=renames)


def plain(username: str | None, password: bytes | None, client_id: str = "c") -> Login:
    return Login(None, client_id, username, password)


async def refusal(access: DeviceAccess, login: Login) -> ReasonCode:
    with pytest.raises(ProtocolViolationError) as caught:
        await access.admit(login)
    return caught.value.reason_code


async def test_without_tls_a_device_logs_in(file: Path) -> None:
    access = access_of(file)
    assert await access.admit(plain("ann", b"ann's")) == Client("c", "ann")
    for login in (
        plain("ann", b"bob's"),
        plain("ann", None),
        plain("eve", b"ann's"),
        plain("", b""),
        plain(None, None),
    ):
        assert await refusal(access, login) is ReasonCode.BAD_USER_NAME_OR_PASSWORD
    write(file, "# nobody yet\n")
    assert await refusal(access_of(file), plain("ann", b"ann's")) is ReasonCode.BAD_USER_NAME_OR_PASSWORD


async def test_a_certificate_says_who_a_device_is(file: Path) -> None:
    for access in (access_of(file), access_of(renames=True)):
        client = await access.admit(Login("boiler", "boiler", "ann", b"wrong"))
        assert client == Client("boiler", "boiler")
        assert await refusal(access, Login("", "c", "ann", b"ann's")) is ReasonCode.NOT_AUTHORIZED


async def test_a_name_that_nobody_checked_is_none() -> None:
    assert await access_of().admit(plain("ann", b"any")) == Client("c", None)
    assert await refusal(access_of(renames=True), plain("ann", b"any")) is ReasonCode.NOT_AUTHORIZED


async def test_a_user_name_may_take_the_place_of_the_client_id(file: Path) -> None:
    access = access_of(file, renames=True)
    assert await access.admit(plain("ann", b"ann's", "bob")) == Client("ann", "ann")


async def test_an_unknown_user_costs_what_a_known_one_does_and_a_known_password_nothing(
    file: Path, hashed: list[int | None]
) -> None:
    access = access_of(file)
    for number in range(20):
        await refusal(access, plain(f"stranger {number}", b"guess"))
    assert len(hashed) == 20
    assert set(hashed) == {ANN.iterations, BOB.iterations}
    del hashed[:]
    for _ in range(3):
        await refusal(access, plain("stranger 1", b"guess"))
    assert len(set(hashed)) == 1, "the time would tell that nobody is called so"
    del hashed[:]
    for _ in range(3):
        await access.admit(plain("ann", b"ann's"))
        await refusal(access, plain("ann", b"guess"))
    assert len(hashed) == 1 + 3


@pytest.mark.slow
async def test_the_loop_goes_on_while_a_slow_password_is_looked_at(tmp_path: Path) -> None:
    slow = PasswordHash(SALT, bytes(64), ITERATIONS_MAX)
    (tmp_path / "passwords").write_text(with_password("", "ann", slow))
    login = asyncio.create_task(refusal(access_of(tmp_path / "passwords"), plain("ann", b"x")))
    turns = 0
    while not login.done():
        await asyncio.sleep(0.001)
        turns += 1
    assert turns > 20


async def test_files_that_change_are_taken_up_and_broken_ones_are_not(
    tmp_path: Path, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(access_module, "LOOK_INTERVAL_S", 0.01)
    acl = tmp_path / "acl"
    write(acl, "user ann\ntopic write a\n")
    access = access_of(file, acl)
    ann = await access.admit(plain("ann", b"ann's"))
    changes: asyncio.Queue[Set[str]] = asyncio.Queue()
    watch = asyncio.create_task(access.watch(changes.put_nowait))
    async with asyncio.timeout(20):
        write(acl, "user ann\ntopic write b\n")
        assert await changes.get() == set()
        assert (access.may_publish(ann, "a"), access.may_publish(ann, "b")) == (False, True)

        with structlog.testing.capture_logs() as logs:
            write(acl, "user ann\ntopic write a\ntopic rite b\n")
            await until(lambda: bool(logs), "the mistake is logged")
        assert f"{acl}, line 3: 'rite' is not read, write" in logs[0]["reason"]
        assert access.may_publish(ann, "b")

        changed = with_password(ACCOUNTS, "ann", BOB)
        write(file, changed)
        assert await changes.get() == {"ann"}
        await refusal(access, plain("ann", b"ann's"))
        await access.admit(plain("ann", b"bob's"))

        write(file, changed.replace("ann", "eve"))
        assert await changes.get() == {"ann"}
        await refusal(access, plain("ann", b"bob's"))
    watch.cancel()


async def test_a_file_that_is_being_written_is_left_until_it_rests(file: Path) -> None:
    access = access_of(file)
    passwords = access._passwords
    assert passwords is not None
    for length in (0, 10, len(ACCOUNTS) // 2):
        write(file, ACCOUNTS[:length])
        assert not passwords.renew()
    write(file, ACCOUNTS + "#\n")
    assert not passwords.renew()
    assert passwords.renew()
    assert passwords.content == {"ann": ANN, "bob": BOB}


def test_a_file_that_can_not_be_used_keeps_the_edge_from_starting(tmp_path: Path, file: Path) -> None:
    with pytest.raises(ConfigError, match=r"acl_file: .*missing can't be read: No such file"):
        access_of(file, tmp_path / "missing")
    os.mkfifo(tmp_path / "pipe")
    for endless in (tmp_path / "pipe", Path("/dev/zero")):
        with pytest.raises(ConfigError, match="a pipe or a device"):
            access_of(endless)
    file.write_bytes(b"\xff\xff")
    with pytest.raises(ConfigError, match=r"password_file: .*:1: .*UTF-8"):
        access_of(file)
