"""A listener beyond loopback needs a login, unless it is open on purpose or was open before an upgrade."""

import asyncio
import shutil
import sqlite3
import ssl
from contextlib import closing

import pytest
from paho.mqtt import client as paho

from tests.edge.command_source import command_source, commanded_edge
from tests.edge.login_rig import HASH, account, admits, edge_process
from tests.edge.logs import fill, flip
from tests.edge.support import EDGE, open_log
from tests.support.certificates import Authority
from tests.support.commits import V0_6_0, every_release
from tidegate_edge.devices.open_listeners import OpenListeners
from tidegate_edge.event_log.opening import FILE_NAME
from tidegate_edge.event_log.recovery.backup import KEPT_OPEN_NAME, back_up, restore
from tidegate_edge.settings import EdgeSettings
from tidegate_wire.uplink.device_accounts import AccountUpdate

ANYWHERE, LOOPBACK = "0.0.0.0:0", "127.0.0.1:0"
OWN = {"listen": "0.0.0.0:2", "own_rules": True}


def decide(data_dir, *, has_central_passwords=False, **given):
    """Decide as a start does, and return the addresses that stay open and those that are closed."""
    settings = EdgeSettings(id=EDGE, data_dir=data_dir, uplink="mqtt://127.0.0.1:1", **{"listen": ANYWHERE} | given)
    listeners = OpenListeners(settings, has_central_passwords=has_central_passwords)
    listeners.save()
    return [one.listen for one in listeners.kept_open], [one.listen for one in listeners.closed]


async def is_open_after_start(data_dir, **given):
    kept_open, _ = decide(data_dir, **given)
    async with open_log(data_dir):
        return bool(kept_open)


async def make_old_log(data_dir):
    async with open_log(data_dir) as log:
        await fill(log)
    with closing(sqlite3.connect(data_dir / FILE_NAME)) as connection:
        (view,) = connection.execute("SELECT sql FROM sqlite_master WHERE name = 'streams'").fetchone()
        connection.executescript(f"DROP VIEW streams; {view.replace('/* closed by default */ ', '')}")


@pytest.mark.parametrize(
    ("given", "closed"),
    [
        *(({"listen": f"{host}:1"}, []) for host in ("127.0.0.1", "127.8.9.1", "[::1]", "localhost")),
        *(({"listen": f"{host}:1"}, [f"{host}:1"]) for host in ("0.0.0.0", "[::]", "10.0.1.2", "plant-7.lan")),
        ({"allow_anonymous": True}, []),
        ({"password_file": "passwords"}, []),
        ({"has_central_passwords": True}, []),
        ({"trust_usernames": True, "acl_file": "acl", "client_id_prefix": "a"}, [ANYWHERE]),
        ({"listen": LOOPBACK, "listen_ws": "0.0.0.0:2"}, ["0.0.0.0:2"]),
        ({"allow_anonymous": True, "listeners": [OWN]}, ["0.0.0.0:2"]),
        ({"has_central_passwords": True, "listeners": [OWN]}, ["0.0.0.0:2"]),
        ({"listeners": [OWN | {"allow_anonymous": True}]}, [ANYWHERE]),
    ],
)
def test_which_listeners_of_a_new_edge_are_closed(tmp_path, given, closed):
    assert decide(tmp_path, **given) == ([], closed)


@pytest.mark.parametrize(
    "change", [{"has_central_passwords": True}, {"password_file": "passwords"}, {"allow_anonymous": True}]
)
async def test_an_open_edge_stays_open_until_its_operator_decides_and_never_opens_again(tmp_path, change):
    await make_old_log(tmp_path)
    assert await is_open_after_start(tmp_path)
    assert not await is_open_after_start(tmp_path, listen=LOOPBACK), "as in a trial of settings that fails"
    assert await is_open_after_start(tmp_path, listen="10.0.1.2:1884")
    assert not await is_open_after_start(tmp_path, **change)
    assert decide(tmp_path) == ([], [ANYWHERE])


async def test_only_the_rules_that_were_open_stay_open(tmp_path):
    await make_old_log(tmp_path)
    assert await is_open_after_start(tmp_path, listen=LOOPBACK, listeners=[OWN])
    assert decide(tmp_path, listeners=[OWN], has_central_passwords=True) == (["0.0.0.0:2"], [])
    assert decide(tmp_path, listeners=[OWN]) == (["0.0.0.0:2"], [ANYWHERE])


@pytest.mark.parametrize("was_open", [False, True])
async def test_a_restore_or_a_salvage_neither_opens_nor_closes_an_edge(tmp_path, was_open):
    data, moved = tmp_path / "data", tmp_path / "moved"
    await make_old_log(data)
    back_up(data, tmp_path / "before")
    await is_open_after_start(data, listen=ANYWHERE if was_open else LOOPBACK)
    back_up(data, tmp_path / "after")
    restore(tmp_path / "before", data, replace=True)
    restore(tmp_path / "after", moved)
    for directory in (data, moved):
        assert await is_open_after_start(directory) == was_open
        flip(directory / FILE_NAME, 301)
        assert await is_open_after_start(directory) == was_open
        assert (directory / "damaged-1").exists()
        assert await is_open_after_start(directory) == was_open


async def test_an_open_edge_whose_log_is_damaged_or_restored_at_its_upgrade_stays_open(tmp_path):
    await make_old_log(tmp_path / "data")
    back_up(tmp_path / "data", tmp_path / "backup")
    restore(tmp_path / "backup", tmp_path / "moved")
    flip(tmp_path / "data" / FILE_NAME, 301)
    for directory in 2 * ("data", "moved"):
        assert await is_open_after_start(tmp_path / directory)


@pytest.mark.parametrize("content", [None, b"", b"\xff", b"[]", b'{"rules":7}', b'{"rules":[[]]}', b"[" * 100_000])
async def test_a_missing_or_damaged_record_opens_nothing(tmp_path, content):
    await is_open_after_start(tmp_path)
    (tmp_path / KEPT_OPEN_NAME).unlink()
    if content is not None:
        (tmp_path / KEPT_OPEN_NAME).write_bytes(content)
    assert decide(tmp_path) == ([], [ANYWHERE])


@pytest.mark.slow
async def test_loopback_stays_open_beside_a_closed_listener_until_the_first_password(monkeypatch, tmp_path):
    async def admitted():
        ports = [address.port for address in source.agent.running.addresses.values()]
        return [await asyncio.to_thread(admits, port, name) for port in ports for name in (None, "pump")]

    async with (
        command_source() as source,
        commanded_edge(monkeypatch, source, tmp_path, listeners=[{"listen": ANYWHERE}]),
    ):
        assert await admitted() == [True, True, False, False]
        update = AccountUpdate(accounts={"pump": account()})
        await source.outcome(source.send("", topic="accounts", payload=update.encode()))
        assert await admitted() == [False, True, False, True]


def paho_is_admitted(port, transport, tls):
    codes, client = [], paho.Client(paho.CallbackAPIVersion.VERSION2, transport=transport)
    client.on_connect = lambda _client, _data, _flags, code, _properties: codes.append(code)
    if tls:
        client.tls_set_context(tls)
    client.connect("127.0.0.1", port)
    while not codes and client.loop(30) == paho.MQTT_ERR_SUCCESS:
        pass
    if socket := client.socket():
        socket.close()
    (code,) = codes
    return not code.is_failure


@pytest.mark.slow
@pytest.mark.parametrize("allows_anonymous", [False, True])
def test_every_kind_of_listener_refuses_a_stranger_and_the_log_says_what_to_do(tmp_path, allows_anonymous):
    identity = Authority(tmp_path / "pki").identity(EDGE)
    tls = ssl.create_default_context(cafile=identity.authorities)
    tls.check_hostname = False
    options = [f"--{name}={ANYWHERE}" for name in ("listen", "tls-listen", "listen-ws", "listen-wss")]
    (tmp_path / "edge.toml").write_text(
        f'tls_certificate = "{identity.certificate}"\ntls_key = "{identity.key}"\n'
        f'tls_authorities = "{identity.authorities}"\ntls_require_certificate = false\n'
        f"allow_anonymous = {str(allows_anonymous).lower()}\n"
    )
    with edge_process(tmp_path, "--config=edge.toml", *options) as ports:
        found = [
            paho_is_admitted(ports["listen"], "tcp", None),
            paho_is_admitted(ports["tls_listen"], "tcp", tls),
            paho_is_admitted(ports["listen_ws"], "websockets", None),
            paho_is_admitted(ports["listen_wss"], "websockets", tls),
            admits(ports["listen"], "anybody"),
        ]
    assert found == 5 * [allows_anonymous]
    refusals = [line for line in (tmp_path / "edge.log").read_text().splitlines() if "mqtt_not_authorized" in line]
    assert bool(refusals) != allows_anonymous
    assert all(f"tidegate device add {EDGE}/NAME" in line and "allow_anonymous" in line for line in refusals)


def strangers_get_in(directory, listen, *options, release=None):
    with edge_process(directory, f"--listen={listen}", *options, release=release) as ports:
        (answer,) = {admits(ports["listen"]), admits(ports["listen"], "anybody")}
        return answer


@pytest.mark.slow
@every_release()
def test_an_edge_that_a_release_left_open_stays_open(tmp_path, release):
    assert strangers_get_in(tmp_path, ANYWHERE, release=release)
    assert strangers_get_in(tmp_path, ANYWHERE)
    assert strangers_get_in(tmp_path, ANYWHERE)
    (tmp_path / "passwords").write_text(f"pump:{HASH}\n")
    assert not strangers_get_in(tmp_path, ANYWHERE, "--password-file=passwords")
    assert not strangers_get_in(tmp_path, ANYWHERE)


@pytest.mark.slow
def test_a_loopback_edge_is_not_open_but_one_that_was_opened_after_a_rollback_is(tmp_path):
    assert strangers_get_in(tmp_path, LOOPBACK, release=V0_6_0)
    assert strangers_get_in(tmp_path, LOOPBACK)
    assert not strangers_get_in(tmp_path, ANYWHERE)
    assert strangers_get_in(tmp_path, ANYWHERE, release=V0_6_0)
    assert strangers_get_in(tmp_path, ANYWHERE)
    shutil.rmtree(tmp_path / "data")
    assert not strangers_get_in(tmp_path, ANYWHERE)
