"""The call of an outside monitor, and its settings."""

import asyncio
import ssl
import subprocess

import pytest

from tests.alarms.push_monitor import push_monitor
from tests.support.certificates import Authority
from tests.support.forking.client import COMMAND
from tidegate.errors import UnreachableError
from tidegate_alarms.heartbeat import Heartbeat


def test_the_query_and_the_login_are_sent_and_a_redirect_to_a_login_is_no_success():
    path = "/api/push/s3cret?status=up&msg=O%20K&ping="
    with push_monitor() as monitor:
        heartbeat = Heartbeat(monitor.url.replace("//", "//me:p%40ss@") + path)
        heartbeat.call()
        assert (monitor.paths, monitor.login) == ([path], "Basic bWU6cEBzcw==")
        monitor.status = 302
        with pytest.raises(UnreachableError, match="redirected to a login"):
            heartbeat.call()
    with pytest.raises(UnreachableError, match=r"^The connection failed: Connection refused\.$"):
        heartbeat.call()


@pytest.mark.parametrize(("status", "body"), [(200, b"OK"), (200, b'{"ok":true}'), (201, b"Created"), (202, b"")])
def test_a_monitor_confirms_with_any_status_of_success(status, body):
    with push_monitor() as monitor:
        monitor.status, monitor.body = status, body
        Heartbeat(monitor.url).call()


@pytest.mark.parametrize(
    ("body", "words"),
    [(b"OK (not found)", "not found"), (b"OK (rate limited)", "rate limited"), (b'{"ok":false,"msg":"s3cret"}', "ok")],
)
def test_a_call_that_the_monitor_has_not_recorded_is_a_failure(body, words):
    with push_monitor() as monitor:
        monitor.body = body
        with pytest.raises(UnreachableError, match=f"status 200, but .*{words}") as caught:
            Heartbeat(monitor.url).call()
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(
    ("start", "method", "login"),
    [
        ("post+http://:to%2Fken@", "POST", "Bearer to/ken"),
        ("post+http://me:p%40ss@", "POST", "Basic bWU6cEBzcw=="),
        ("http://:token@", "GET", "Basic OnRva2Vu"),
    ],
)
def test_a_monitor_can_get_a_post_with_a_bearer_token(start, method, login):
    path = "/api/v1/endpoints/gateway_alarms/external?success=true"
    with push_monitor() as monitor:
        Heartbeat(monitor.url.replace("http://", start) + path).call()
    assert (monitor.paths, monitor.method, monitor.login) == ([path], method, login)


@pytest.mark.parametrize(
    ("headers", "pause_s"), [({}, 15), ({"Retry-After": "90"}, 90), ({"Retry-After": "9999"}, 3600)]
)
async def test_a_failed_call_is_repeated_no_sooner_than_the_monitor_allows(headers, pause_s, monkeypatch):
    async def stop(seconds):
        raise TimeoutError(seconds)

    with push_monitor() as monitor, monkeypatch.context() as patch:
        monitor.status, monitor.headers, heartbeat = 429, headers, Heartbeat(monitor.url)
        patch.setattr(asyncio, "sleep", stop)
        with pytest.raises(TimeoutError, match=f"^{pause_s}(.0)?$"):
            await heartbeat.run(30, lambda: True)
    assert ("asked for a pause" in heartbeat.failure) == bool(headers)


def test_only_the_machines_cas_are_trusted(tmp_path, monkeypatch):
    identity, tls = Authority(tmp_path / "ca").identity("monitor"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(identity.certificate, identity.key)
    with push_monitor(tls) as monitor:
        with pytest.raises(UnreachableError, match="certificate is not trusted"):
            Heartbeat(monitor.url).call()
        monkeypatch.setenv("SSL_CERT_FILE", str(identity.authorities))
        Heartbeat(monitor.url).call()
        assert monitor.paths == ["/"]


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ('heartbeat_url = "http://127.0.0.1:s3cret/"', "not a URL"),
        ('heartbeat_url = ["s3cret"]', "is not text"),
        ('heartbeat_interval = "0s"', "too short"),
        ('time_zone = "Europe"', "not a time zone"),
    ],
)
def test_a_bad_setting_is_refused_without_its_secret(tmp_path, line, words):
    (config := tmp_path / "alarms.toml").write_text(line)
    command = [*COMMAND, "alarms", "test", "--config", str(config)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 2
    assert words in done.stderr
    assert "s3cret" not in done.stderr
