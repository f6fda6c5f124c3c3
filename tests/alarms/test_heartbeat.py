"""The call of an outside monitor, and its settings."""

import ssl
import subprocess

import pytest

from tests.alarms.push_monitor import push_monitor
from tests.support.certificates import Authority
from tests.support.forking.client import COMMAND
from tidegate.errors import UnreachableError
from tidegate_alarms.heartbeat import Heartbeat


def test_the_query_and_the_login_are_sent_and_a_redirect_is_no_success():
    path = "/api/push/s3cret?status=up&msg=O%20K&ping="
    with push_monitor() as monitor:
        heartbeat = Heartbeat(monitor.url.replace("//", "//me:p%40ss@") + path)
        heartbeat.call()
        assert (monitor.paths, monitor.login) == ([path], "Basic bWU6cEBzcw==")
        monitor.status = 302
        with pytest.raises(UnreachableError, match="status 302"):
            heartbeat.call()
    with pytest.raises(UnreachableError, match=r"^The connection failed: Connection refused\.$"):
        heartbeat.call()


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
