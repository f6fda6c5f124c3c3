"""Tests that failures hold no memory, also in a program whose garbage collector rarely runs."""

import gc
import re
import sqlite3
import ssl
import traceback
import weakref
from functools import partial
from pathlib import Path

import pytest

from tests.support.certificates import Authority
from tests.support.ports import free_port
from tidegate_runtime.address import Address
from tidegate_runtime.failures import detached
from tidegate_runtime.kafka_client.cluster import ClusterClient
from tidegate_runtime.kafka_client.connection import ClientOptions, KafkaConnection
from tidegate_runtime.kafka_client.conversation import CoreUnreachable, LoginRefused
from tidegate_runtime.kafka_client.login import Login


class CodedError(Exception):
    def __init__(self, code, *, reason):
        super().__init__(f"{reason} ({code})")
        self.code = code


@pytest.fixture
def no_collections():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize(
    "error",
    [
        CoreUnreachable("down", hint="start it", is_down=True),
        CodedError(7, reason="refused"),
        OSError(28, "No space left", "file"),
        ssl.SSLError(1, "bad record"),
        TimeoutError(),
    ],
)
def test_a_copy_is_the_same_failure(error):
    copy = detached(error)
    assert (type(copy), str(copy), copy.args, vars(copy)) == (type(error), str(error), error.args, vars(error))
    assert getattr(copy, "errno", None) == getattr(error, "errno", None)


def test_a_copy_keeps_its_cause_but_no_frames():
    with pytest.raises(sqlite3.Error) as cause:
        sqlite3.connect("/")
    with pytest.raises(CoreUnreachable) as raised:
        raise CoreUnreachable("down") from cause.value
    copy = detached(raised.value)
    assert copy.__cause__.sqlite_errorcode == cause.value.sqlite_errorcode
    assert (copy.__traceback__, copy.__context__, copy.__cause__.__traceback__) == (None, None, None)


def test_a_note_on_a_copy_does_not_reach_the_stored_failure():
    stored = CoreUnreachable("down")
    stored.add_note("first")
    detached(stored).add_note("second")
    assert stored.__notes__ == ["first"]


def client_of(login, connect, *, is_patient, pause_s=0.0):
    nobody = [Address("127.0.0.1", free_port())]
    return ClusterClient(nobody, login, connect=connect, pause_s=lambda _: pause_s, is_patient=is_patient)


@pytest.mark.parametrize("is_patient", [True, False])
async def test_attempts_to_reach_a_dead_core_keep_no_tls_context(tmp_path, monkeypatch, no_collections, is_patient):
    contexts, build = [], Login.tls_context

    def tracked(login):
        contexts.append(weakref.ref(context := build(login)))
        return context

    login = Login.from_settings({}, Authority(tmp_path / "pki").identity("reader"))
    monkeypatch.setattr(Login, "tls_context", tracked)
    options = ClientOptions(client_id="test", login=login, connect_timeout_ms=60_000, request_timeout_ms=60_000)
    connect = partial(KafkaConnection.open, options=options)
    client = client_of(login, connect, is_patient=is_patient)
    for _ in range(10):
        with pytest.raises(CoreUnreachable, match="refused"):
            await client.describe(())
    assert [context() for context in contexts] == [None] * 10


async def test_a_refused_login_is_raised_again_without_earlier_callers():
    async def refuse(_address):
        raise LoginRefused("wrong password")

    client, errors = client_of(Login(), refuse, is_patient=False, pause_s=600), []
    for _ in range(3):
        with pytest.raises(LoginRefused, match="wrong password") as raised:
            await client.describe(())
        errors.append(raised.value)
    assert len({id(error) for error in errors}) == 3
    assert len(traceback.extract_tb(errors[1].__traceback__)) == len(traceback.extract_tb(errors[2].__traceback__))


def test_no_module_has_its_own_way_to_raise_a_stored_failure_or_to_pace_collections():
    pattern = r"with_traceback\(|raise self\.\w+$|gc\.set_threshold"
    root = Path(__file__).parents[2]
    found = [
        path.name for path in root.glob("*/tidegate*/**/*.py") if re.search(pattern, path.read_text(), re.MULTILINE)
    ]
    assert found == ["gc_pacing.py"]
