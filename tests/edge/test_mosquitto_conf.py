"""A mosquitto.conf becomes settings that an edge takes, and nothing is dropped without a word."""

import tomllib
from pathlib import Path

import pytest

from tidegate_edge.mosquitto_import.converter import convert
from tidegate_edge.settings import EdgeSettings
from tidegate_wire.errors import ConfigError


@pytest.fixture(autouse=True)
def _without_ipv6(monkeypatch):
    monkeypatch.setattr("tidegate_edge.mosquitto_import.converter.has_ipv6", lambda: False)


def imported(directory, text):
    path = directory / "mosquitto.conf"
    path.write_text(text)
    toml, left_out = convert(path)
    settings = EdgeSettings(id="e", uplink="mqtt://127.0.0.1:1", data_dir=directory, **tomllib.loads(toml))
    return settings, [line.removeprefix(f"{path}:") for line in left_out]


def test_a_site_with_accounts_three_listeners_and_a_bridge(tmp_path):
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/README").write_text("listener 1")
    (tmp_path / "conf.d/site.conf").write_text(
        "listener 1883\r\npassword_file /etc/my passwords\r\nacl_file\t/etc/acl\r\nlistener 9001 ::1\r\n"
        "protocol websockets\r\nlistener 8883\r\ncertfile /c\r\nkeyfile /k\r\n"
    )
    settings, left_out = imported(
        tmp_path,
        f"# a site\npid_file /run/m.pid\ninclude_dir {tmp_path}/conf.d\nmax_queued_messages 5000\nmax_connections -1\n"
        "persistent_client_expiration 2w\nconnection cloud\nremote_password secret\ntopic sensors/# out 1\n"
        'topic commands/# in\ntopic # both 0 plant/ ""\nretain_available false\n',
    )
    assert (settings.listen, settings.password_file) == ("0.0.0.0:1883", Path("/etc/my passwords"))
    assert [one.model_dump(mode="json", exclude_defaults=True) for one in settings.listeners] == [
        {"listen": "[::1]:9001", "protocol": "websocket"},
        {"listen": "0.0.0.0:8883", "tls": True, "tls_certificate": "/c", "tls_key": "/k"},
    ]
    assert settings.forward == ("sensors/#", "plant/#")
    assert (settings.queue_messages_max, settings.session_expiry_s_max) == (5000, 14 * 86_400)
    assert not settings.retain_available
    assert not settings.endpoint_limits.allow_control_characters
    assert [int(line.split(":")[0]) for line in left_out] == [2, 5, 7, 8, 10, 11]
    assert "secret" not in str(left_out)


def test_an_empty_file_is_a_broker_for_this_machine(tmp_path):
    settings, left_out = imported(tmp_path, "")
    assert (settings.listen, settings.password_file, settings.forward, left_out) == ("127.0.0.1:1883", None, ("#",), [])


def test_a_listener_without_a_host_is_in_ipv6_too_under_the_same_rules(tmp_path, monkeypatch):
    monkeypatch.setattr("tidegate_edge.mosquitto_import.converter.has_ipv6", lambda: True)
    assert [(one.listen, one.own_rules) for one in imported(tmp_path, "")[0].listeners] == [("[::1]:1883", False)]
    settings, _ = imported(
        tmp_path,
        "per_listener_settings true\nlistener 1 0.0.0.0\nallow_anonymous true\n"
        "listener 2\npassword_file /p\nlistener 3\npsk_hint site\n",
    )
    old, new = settings.listeners
    assert (old.listen, old.password_file) == ("0.0.0.0:2", Path("/p"))
    assert new.model_dump() == old.model_dump() | {"listen": "[::]:2"}


def test_each_listener_keeps_its_own_rules(tmp_path):
    settings, left_out = imported(
        tmp_path,
        "per_listener_settings true\nlistener 1883 127.0.0.1\nallow_anonymous true\nlistener 1884\npassword_file /p\n",
    )
    (outer,) = settings.listeners
    assert (settings.password_file, outer.own_rules, outer.password_file, left_out) == (None, True, Path("/p"), [])


@pytest.mark.parametrize(
    "lines",
    [
        "",
        "allow_anonymous true\nplugin /dynamic_security.so",
        "allow_anonymous true\npsk_hint site",
        "allow_anonymous true\nbind_interface eth1",
        "allow_anonymous true\ncertfile /c",
        "certfile /c\nkeyfile /k\ncapath /a\nrequire_certificate true",
        "certfile /c\nkeyfile /k\ncafile /a\nrequire_certificate true\npassword_file /p",
    ],
)
def test_a_listener_is_left_out_rather_than_opened_wider(tmp_path, lines):
    settings, left_out = imported(tmp_path, f"listener 1883\n{lines}\n")
    assert (settings.listen, settings.password_file, settings.listeners) == ("127.0.0.1:0", Path("/dev/null"), ())
    assert left_out[0].startswith("1: listener: the listener is left out")


@pytest.mark.parametrize(
    "line", ["listener", "listener 70000", "allow_anonymous yes", "max_queued_bytes 1k", "topic a/#/b", "topic a up"]
)
def test_a_wrong_value_is_named_with_its_line(tmp_path, line):
    with pytest.raises(ConfigError, match=rf"mosquitto.conf:2: {line.split()[0]} wants"):
        imported(tmp_path, f"\n{line}\n")


def test_a_file_that_is_not_there_is_named(tmp_path):
    with pytest.raises(ConfigError, match="nowhere"):
        imported(tmp_path, f"include_dir {tmp_path}/nowhere")
