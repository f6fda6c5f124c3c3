"""Accounts that reach an edge over its uplink: what they allow, how they are stored, and how they are paged."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from tests.edge.command_source import command_source, commanded_edge
from tests.support.device import Device
from tidegate_broker.access import Client, Login
from tidegate_broker.password_file import PasswordHash
from tidegate_edge.configuration import accounts as accounts_module
from tidegate_edge.configuration.accounts import FILE_NAMES, AccountFiles, StoredAccounts
from tidegate_edge.devices.access import DeviceAccess
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.errors import ProtocolViolationError
from tidegate_wire.uplink.commands import PAYLOAD_BYTES_MAX
from tidegate_wire.uplink.device_accounts import Account, AccountReport, AccountUpdate, digest_of
from tidegate_wire.uplink.json_fields import UplinkMessageError


def hashed(password):
    return str(PasswordHash.of(password.encode(), bytes(12), 1))


def central(**accounts):
    return StoredAccounts().updated(AccountUpdate(accounts=accounts))


def access_with(stored, password_file=None, acl_file=None):
    return DeviceAccess(password_file, acl_file, use_username_as_clientid=False, central=stored.access)


async def login(access, name, password):
    try:
        return await access.admit(Login(None, "own-id", name, password and password.encode()))
    except ProtocolViolationError:
        return None


async def test_a_password_closes_the_site_and_binds_the_client_id():
    stored = central(pump=Account(password_hash=hashed("a")), panel=Account(password_hash=hashed("b"), shared=True))
    access = access_with(stored)
    assert await login(access, "pump", "a") == Client("pump", "pump")
    assert await login(access, "panel", "b") == Client("own-id", "panel")
    assert [await login(access, *wrong) for wrong in (("pump", "b"), ("other", "a"), (None, None))] == [None] * 3

    assert access.use_central(stored.updated(AccountUpdate(remove=("pump", "panel"))).access) == {"pump", "panel"}
    assert [await login(access, *gone) for gone in (("pump", "a"), (None, None))] == [None] * 2


async def test_an_acl_for_a_certificate_leaves_the_site_open_and_takes_no_password():
    access = access_with(central(boiler=Account(publish=("heat",))))
    assert await login(access, "boiler", "x") == Client("own-id", None)
    boiler = await access.admit(Login("boiler", "own-id", None, None))
    assert [access.may_publish(boiler, topic) for topic in ("heat", "cold")] == [True, False]


def test_topic_rules_allow_what_they_name_and_a_devices_own_commands():
    stored = central(
        pump=Account(password_hash=hashed("a"), publish=("s/%u/#",), subscribe=("h/#",), deny=("s/pump/x",)),
        free=Account(password_hash=hashed("a"), deny=("x/#",)),
    )
    access, pump, free = access_with(stored), Client("pump", "pump"), Client("free", "free")
    published = ("s/pump/1", "tidegate/answers/pump/7", "s/free/1", "s/pump/x", "h/1", "tidegate/answers/free/7")
    assert [access.may_publish(pump, topic) for topic in published] == [True] * 2 + [False] * 4
    heard = ("h/1", "tidegate/commands/pump/7", "tidegate/settings/pump", "s/pump/1", "tidegate/settings/free")
    assert [access.may_hear(pump, topic) for topic in heard] == [True] * 3 + [False] * 2
    assert [access.may_publish(free, topic) for topic in ("any", "x/1")] == [True, False]
    access.use_central(stored.updated(AccountUpdate(remove=("pump",))).access)
    assert not access.may_publish(pump, "h/1"), "the will of a removed account keeps its limits"


async def test_the_sites_own_files_win(tmp_path):
    (tmp_path / "passwords").write_text(f"pump:{hashed('local')}\n")
    (tmp_path / "acl").write_text("pattern write all/%u\npattern deny secret/#\n")
    both = {name: Account(password_hash=hashed("central"), publish=("#",)) for name in ("pump", "fan")}
    access = access_with(central(**both), tmp_path / "passwords", tmp_path / "acl")
    assert await login(access, "pump", "central") is None
    pump, fan = await login(access, "pump", "local"), await login(access, "fan", "central")
    assert [access.may_publish(pump, topic) for topic in ("all/pump", "other")] == [True, False]
    assert [access.may_publish(fan, topic) for topic in ("other", "secret/1")] == [True, False]


@pytest.mark.parametrize(
    "payload",
    [
        '{"acounts": {}}',
        '{"accounts": {"a": 1}}',
        '{"accounts": {"a": {"password": "plain"}}}',
        '{"accounts": {"a": {"password_hash": "plain"}}}',
        '{"accounts": {"a": {"publish": "x"}}}',
        '{"accounts": {"a": {"publish": ["x/#/y"]}}}',
        '{"accounts": {"a": {"deny": [""]}}}',
        '{"accounts": {"a:b": {}}}',
        '{"accounts": {"+": {}}}',
        '{"accounts": {"\\ud800": {}}}',
        '{"remove": [1]}',
        '{"from": 1}',
    ],
)
def test_an_invalid_update_is_refused(payload):
    with pytest.raises((UplinkMessageError, ConfigError)):
        StoredAccounts().updated(AccountUpdate.decode(payload.encode()))


@pytest.mark.parametrize("count", [0, 1, 700])
def test_pages_in_any_order_turn_any_accounts_into_the_desired_ones(count):
    chance, account = Random(count), Account(password_hash=hashed("a"))
    has = {f"d{chance.randrange(2_000)}": Account() for _ in range(300)} | {"!": Account(), "ü": Account()}
    wanted = {f"d{chance.randrange(2_000)}": account for _ in range(count)}
    payloads = [page.encode() for page in AccountUpdate.pages(wanted, complete=True)]
    assert max(map(len, payloads)) < PAYLOAD_BYTES_MAX
    for payload in chance.sample(payloads * 2, 2 * len(payloads)):
        has = AccountUpdate.decode(payload).applied_to(has)
    assert has == wanted


def test_one_damaged_copy_costs_nothing_and_two_keep_the_site_closed(tmp_path):
    stored = central(pump=Account(password_hash=hashed("a"), publish=("s",)))
    stored.write(tmp_path)
    first, second = (tmp_path / name for name in FILE_NAMES)
    whole = first.read_bytes()
    for at in range(0, len(whole), 7):
        first.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        assert StoredAccounts.read(tmp_path) == stored
    second.write_bytes(b"")
    found = StoredAccounts.read(tmp_path)
    assert (found.accounts, found.access.requires_login, bool(found.damage)) == ({}, True, True)


def meters(count):
    return {f"meter-{n:05}": Account(publish=("meters/%u/#",), subscribe=("heating/%u/#",)) for n in range(count)}


def import_pages(directory, accounts):
    files, stored = AccountFiles(directory), StoredAccounts()
    for page in AccountUpdate.pages(accounts, complete=True):
        stored = stored.updated(page)
        files.store(stored, page)
    return files, stored


def test_an_import_encodes_each_account_and_writes_each_byte_a_few_times(monkeypatch, tmp_path):
    encoded, written = [], []
    to_fields, replace_file = Account.to_fields, accounts_module.replace_file
    monkeypatch.setattr(Account, "to_fields", lambda account: encoded.append(1) or to_fields(account))
    monkeypatch.setattr(
        accounts_module,
        "replace_file",
        lambda path, content, mode: written.append(len(content)) or replace_file(path, content, mode=mode),
    )
    _, stored = import_pages(tmp_path, meters(5_000))
    assert len(encoded) <= 4 * 5_000
    assert sum(written) < len(FILE_NAMES) * 3 * len(stored.to_json())
    assert StoredAccounts.read(tmp_path).accounts == meters(5_000)


def test_a_torn_or_damaged_update_costs_nothing(tmp_path):
    files, stored = import_pages(tmp_path, meters(300))
    stored = stored.updated(removal := AccountUpdate(remove=("meter-00007",)))
    files.store(stored, removal)
    first = tmp_path / FILE_NAMES[0]
    whole = first.read_bytes()
    assert whole.endswith(removal.encode())
    for at in range(whole.rindex(b"\x1e") + 1, len(whole), 5):
        for damaged in (whole[:at], whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :]):
            first.write_bytes(damaged)
            assert StoredAccounts.read(tmp_path) == stored


def test_an_update_that_can_not_be_appended_is_written_as_a_snapshot(monkeypatch, tmp_path):
    files, stored = import_pages(tmp_path, meters(300))
    (tmp_path / FILE_NAMES[1]).unlink()
    stored = stored.updated(removal := AccountUpdate(remove=("meter-00007",)))
    files.store(stored, removal)
    (tmp_path / FILE_NAMES[0]).unlink()
    assert StoredAccounts.read(tmp_path) == stored


def test_the_file_of_an_earlier_version_is_read_and_written_alike(tmp_path):
    (tmp_path / FILE_NAMES[0]).write_bytes(
        earlier := '{"format":1,"crc32":3071271064,'
        '"state":{"accounts":{"a":{"publish":["s/ü"],"shared":true},"b":{}},"requires_login":false}}'.encode()
    )
    stored = StoredAccounts.read(tmp_path)
    assert stored.accounts == {"a": Account(publish=("s/ü",), shared=True), "b": Account()}
    stored.write(tmp_path)
    assert (tmp_path / FILE_NAMES[1]).read_bytes() == earlier


def connect_anonymously(port):
    device = Device(port, "stranger")
    return device, int(device.connect().reason_code)


@pytest.mark.slow
async def test_only_the_first_password_replaces_the_agent_and_accounts_outlive_the_process(monkeypatch, tmp_path):
    async def send(**update):
        outcome = await source.outcome(source.send("", topic="accounts", payload=AccountUpdate(**update).encode()))
        return AccountReport.decode(outcome.answer) if outcome.ok else outcome.reason

    accounts = {name: Account(password_hash=hashed(name)) for name in ("pump", "fan")}
    async with command_source() as source:
        async with commanded_edge(monkeypatch, source, tmp_path):
            device, code = await asyncio.to_thread(connect_anonymously, source.port)
            with device:
                assert code == 0
                report = await send(accounts={"pump": accounts["pump"]})
            assert report.notes == ("the site now requires a login, and these clients had none: stranger",)
            assert "password_hash" in await send(accounts={"fan": Account(password_hash="plain")})
            report = await send(accounts={"fan": accounts["fan"]})
            assert (report.digest, report.count, report.changed_ms > 0) == (digest_of(accounts), 2, True)
            assert await send(export_from="g") == replace(report, exported={"pump": accounts["pump"]})
            assert source.starts == 2
        async with commanded_edge(monkeypatch, source, tmp_path):
            assert (await send()).digest == digest_of(accounts)
            assert source.agent.accounts_state() == ("present", digest_of(accounts))
            device, code = await asyncio.to_thread(connect_anonymously, source.port)
            device.drop()
            assert code != 0
        async with commanded_edge(monkeypatch, source, tmp_path, central_accounts=False):
            assert "central_accounts = false" in await send()
            assert source.agent.running.access is None
