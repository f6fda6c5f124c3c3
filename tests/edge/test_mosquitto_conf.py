"""A mosquitto.conf becomes settings with the same behaviour, or the import fails; nothing is dropped silently."""

import os
import socket
import tomllib
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from tests.support.certificates import Authority
from tidegate_broker.password_file import PasswordHash
from tidegate_edge.devices.access import device_access
from tidegate_edge.devices.open_listeners import OpenListeners
from tidegate_edge.mosquitto_import import conf_file, directives
from tidegate_edge.mosquitto_import.converter import convert
from tidegate_edge.settings import EdgeSettings
from tidegate_wire.errors import ConfigError

HASH = PasswordHash.of(b"secret", bytes(12), 1)
OPEN = "listener 1883\nallow_anonymous true\n"
TLS = "certfile {certificate}\nkeyfile {key}\n"
MUTUAL = TLS + "cafile {ca}\nrequire_certificate true\n"


class Imported(NamedTuple):
    settings: EdgeSettings
    errors: str
    report: str

    @property
    def addresses(self):
        return [one.listen for one in self.settings.all_listeners.values() if one.listen != "127.0.0.1:0"]


@pytest.fixture(autouse=True)
def _without_ipv6_and_dns(monkeypatch):
    resolve = socket.getaddrinfo
    monkeypatch.setattr("tidegate_edge.mosquitto_import.addresses.has_ipv6", lambda: False)
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda *args, **more: resolve(*args, **more, flags=socket.AI_NUMERICHOST)
    )


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("files")
    authority = Authority(folder / "pki")
    own, other = authority.identity("broker"), authority.identity("other")
    (folder / "my passwords").write_text(f"ann:{HASH}\n")
    (folder / "acl").write_text("user ann\ntopic a/#\n")
    os.mkfifo(folder / "pipe")
    named = {"passwords": folder / "my passwords", "acl": folder / "acl", "pipe": folder / "pipe"}
    return named | {"certificate": own.certificate, "key": own.key, "other_key": other.key, "ca": own.authorities}


@pytest.fixture
def imported(tmp_path, files):
    def run(text, **options):
        path = tmp_path / "mosquitto.conf"
        path.write_text(text.format(here=tmp_path, **files))
        result = convert(path, **options)
        settings = EdgeSettings(id="e", uplink="mqtt://127.0.0.1:1", data_dir=tmp_path, **tomllib.loads(result.toml))
        return Imported(settings, "\n".join(map(str, result.errors)), "\n".join(map(str, result.findings)))

    return run


def test_a_site_with_accounts_three_listeners_and_a_bridge(imported, files):
    settings, errors, report = imported(
        "listener 1883\npassword_file {passwords}\nacl_file {acl}\nlistener 9001 127.0.0.1\nprotocol websockets\n"
        f"listener 8883\n{TLS}pid_file /run/m.pid\npersistent_client_expiration 2w\nconnection cloud\n"
        'remote_password hunter2\ntopic sensors/# out 1\ntopic commands/# in\ntopic # BOTH 0 plant/ ""\n'
        'topic "a b/#"\ntopic "" out 1 one/topic other\nretain_available false\nqueue_qos0_messages true\n'
    )
    assert (settings.listen, settings.password_file, errors) == ("0.0.0.0:1883", files["passwords"], "")
    assert [one.model_dump(exclude_defaults=True) for one in settings.listeners] == [
        {"listen": "127.0.0.1:9001", "protocol": "websocket"},
        {"listen": "0.0.0.0:8883", "tls": True, "tls_certificate": files["certificate"], "tls_key": files["key"]},
    ]
    assert settings.forward == ("sensors/#", "plant/#", "a b/#", "one/topic")
    assert settings.session_expiry_s_max == 14 * 86_400
    assert (settings.retain_available, settings.queue_qos0_messages) == (False, True)
    assert not settings.endpoint_limits.allow_control_characters
    for place in (":9: pid_file", ":11: connection", ":12: remote_password", ":14: topic", ":15: topic"):
        assert place in report
    assert "hunter2" not in report


def test_an_empty_file_is_a_broker_for_this_machine(imported):
    settings, errors, _ = imported("")
    assert (settings.listen, settings.password_file, settings.forward, errors) == ("127.0.0.1:1883", None, ("#",), "")


def test_a_bridge_that_sent_nothing_out_forwards_nothing(imported):
    assert imported("connection cloud\ntopic commands/# in\n").settings.forward == ()


@pytest.mark.parametrize(
    "respell",
    [
        lambda text: text.replace("\n", " # for the hall\n"),
        lambda text: text.replace("\n", "\r\n"),
        lambda text: text.replace(" ", "\t"),
        lambda text: text.replace(" ", "   ").replace("\n", " \n  # indented\n "),
        lambda text: "\ufeff" + text,
        lambda text: text.replace("{acl}", '"{acl}"'),
    ],
)
def test_spelling_does_not_change_the_result(imported, respell):
    text = (
        f"{OPEN}acl_file {{acl}}\nlistener 9001 127.0.0.1\nprotocol websockets\nmax_queued_messages 50\n"
        "persistent_client_expiration 1d\nconnection up\ntopic a/# out 1\ntopic b/# out\ntopic c out 1 x/ y/\n"
    )
    assert imported(respell(text))[:2] == imported(text)[:2]


def test_numbers_are_read_as_each_version_reads_them(imported):
    assert imported("max_inflight_messages 010", version="2.0").settings.in_flight_messages_max == 10
    assert imported("max_inflight_messages 010", version="2.1").settings.in_flight_messages_max == 8


def test_included_files_are_read_in_mosquittos_order_and_only_from_the_main_file(imported, tmp_path):
    (tmp_path / "d").mkdir()
    for port, name in enumerate(("01.conf", "Az.conf", "aa.conf", "B.conf", "_.conf", "README", ".conf"), 2001):
        (tmp_path / "d" / name).write_text(f"listener {port}\ninclude_dir {tmp_path}\n")
    result = imported("allow_anonymous true\ninclude_dir {here}/d")
    assert result.addresses == [f"0.0.0.0:{port}" for port in range(2001, 2006)]
    assert "01.conf:2: include_dir: not followed" in result.report


def test_an_included_file_does_not_continue_the_listener_of_another_file(imported, tmp_path):
    (tmp_path / "d").mkdir()
    (tmp_path / "d/open.conf").write_text("allow_anonymous true\n")
    result = imported("per_listener_settings true\nlistener 1883\npassword_file {passwords}\ninclude_dir {here}/d")
    assert not result.settings.allow_anonymous
    assert "open.conf:1: allow_anonymous: it comes before the first listener" in result.report


def test_a_relative_path_becomes_absolute(imported, tmp_path):
    (tmp_path / "site.acl").write_text("topic #\n")
    assert imported(f"{OPEN}acl_file site.acl").settings.acl_file == tmp_path / "site.acl"


@pytest.mark.parametrize(
    ("text", "addresses"),
    [
        ("listener 1 lo", ["127.0.0.1:1"]),
        ("listener 1\nbind_interface lo", ["127.0.0.1:1"]),
        ("listener 1 localhost", ["127.0.0.1:1"]),
        ("port 1\nbind_address 127.0.0.1\nlistener 2", ["127.0.0.1:1", "0.0.0.0:2"]),
        ("max_connections 5\nlistener 2", ["0.0.0.0:1883", "0.0.0.0:2"]),
        ("max_connections -1\nlistener 2", ["0.0.0.0:2"]),
    ],
)
def test_addresses(imported, text, addresses):
    result = imported(f"allow_anonymous true\n{text}")
    assert ([one for one in result.addresses if "[" not in one], result.errors) == (addresses, "")


def test_a_listener_without_a_host_is_in_ipv6_too_under_the_same_rules(imported, monkeypatch):
    monkeypatch.setattr("tidegate_edge.mosquitto_import.addresses.has_ipv6", lambda: True)
    settings, *_ = imported(
        f"per_listener_settings true\n{OPEN}socket_domain ipv4\nlistener 2\npassword_file {{passwords}}"
    )
    old, new = settings.listeners
    assert (old.listen, old.own_rules) == ("0.0.0.0:2", True)
    assert new.model_dump() == old.model_dump() | {"listen": "[::]:2"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (OPEN, [True]),
        ("listener 1883\npassword_file {passwords}\n", [False]),
        ("listener 1883\npassword_file {passwords}\nallow_anonymous true\n", [True]),
        ("per_listener_settings true\nlistener 1\npassword_file {passwords}\nlistener 2\nallow_anonymous true\n",
         [False, True]),
    ],
)  # fmt: skip
def test_each_listener_admits_clients_without_a_login_exactly_if_its_file_says_so(imported, text, expected):
    settings = imported(text).settings
    listeners = settings.all_listeners.values()
    assert [(one if one.own_rules else settings).allow_anonymous for one in listeners] == expected
    assert OpenListeners(settings, has_central_passwords=False).closed == []


def test_listener_allow_anonymous_overrides_the_global_setting(imported):
    settings, errors, _ = imported(
        f"password_file {{passwords}}\n{OPEN}listener 2\nlistener_allow_anonymous false\n",
    )
    (guarded,) = settings.listeners
    assert (settings.allow_anonymous, guarded.own_rules, guarded.allow_anonymous, errors) == (True, True, False, "")
    assert settings.access_dialect == "mosquitto-2.1"


def test_the_file_plugins_become_files(imported, files):
    settings, errors, _ = imported(
        "global_plugin /lib/mosquitto_password_file.so\nplugin_opt_password_file {passwords}\n"
        "plugin_load rules /lib/mosquitto_acl_file.so\nplugin_opt_acl_file {acl}\n"
        "listener 1\nlistener 2\nplugin_use rules\n"
    )
    (guarded,) = settings.listeners
    assert (settings.password_file, settings.acl_file, errors) == (files["passwords"], None, "")
    assert (guarded.password_file, guarded.acl_file) == (files["passwords"], files["acl"])


@pytest.mark.parametrize(
    "lines",
    [
        "plugin /lib/mosquitto_dynamic_security.so",
        "auth_plugin /lib/go-auth.so",
        "plugin_load a /lib/other.so\nplugin_use a",
        "plugin /lib/mosquitto_acl_file.so",
        "plugin /lib/mosquitto_acl_file.so\nplugin_opt_acl_file /dev/null\nacl_file {acl}",
        "psk_hint site",
        "mount_point hall/",
        "bind_interface absent0",
        "enable_proxy_protocol 2",
        "protocol websockets\nwebsockets_origin https://panel",
        "accept_protocol_versions 4,5",
        "allow_zero_length_clientid false",
        "maximum_qos 1",
        "certfile {certificate}",
        "require_certificate true",
        TLS + "tls_version tlsv1.3",
        TLS + "capath /certificates\nrequire_certificate true",
        MUTUAL + "crlfile /revoked.pem",
        MUTUAL + "use_subject_as_username true\nacl_file {acl}",
    ],
)
def test_a_listener_is_left_out_with_an_error_rather_than_opened_wider(imported, lines):
    result = imported(f"{OPEN}{lines}\n")
    assert (result.addresses, str(result.settings.password_file)) == ([], os.devnull)
    assert "left out" in result.errors


def test_a_user_can_do_without_a_directive(imported):
    result = imported(f"{OPEN}max_qos 1", ignored=["max_qos"])
    assert (result.addresses, result.errors) == (["0.0.0.0:1883"], "")
    assert "max_qos: not carried over" in result.report


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("listener 1883", "serve nobody"),
        (f"listener 1883\n{MUTUAL}", "serve nobody"),
        ("listener 1883\npassword_file /dev/null", "serve nobody"),
        (f"{OPEN}acl_file /dev/null", "serve nobody"),
        (f"{OPEN}listener 0 /run/mqtt.sock", "no Unix socket"),
        (f"{OPEN}password_file /absent", "/absent can't be read"),
        (f"{OPEN}password_file {{pipe}}", "a pipe or a device"),
        (f"{OPEN}acl_file /dev/zero", "a pipe or a device"),
        (f"{OPEN}acl_file {{passwords}}", "line 1"),
        (f"{OPEN}certfile {{pipe}}\nkeyfile {{key}}", "a pipe or a device"),
        (f"{OPEN}certfile {{certificate}}\nkeyfile {{other_key}}", "is not the key of"),
        (f"{OPEN}listener 1883 127.0.0.1", "need the same port"),
        (f"{OPEN}listener 2 absent0", "not an address or an interface"),
        (f"{OPEN}acl_fiel {{acl}}", "did you mean acl_file"),
        (f"{OPEN}deny_networks 10.0.0.0/8", "may restrict access"),
    ],
)
def test_the_import_fails_if_the_edge_could_not_replace_mosquitto(imported, text, error):
    assert error in imported(text).errors


def test_wrong_accounts_are_named_and_only_those_that_worked_are_errors(imported, tmp_path):
    (tmp_path / "passwords").write_text(f"ann:{HASH}\nold:plain\nann:{HASH}\n")
    settings, errors, report = imported("listener 1\npassword_file {here}/passwords")
    assert (errors, "line 2: old" in report, "line 3: ann" in report, "plain;" in report) == ("", True, True, False)
    assert device_access(settings) is not None
    (tmp_path / "passwords").write_text(f"ann:{HASH}\nbob:$argon2id$v=19$m=47104,t=1,p=1$c2FsdA$aGFzaA\n")
    assert "bob: it is an argon2 hash" in imported("listener 1\npassword_file {here}/passwords").errors


def test_limits_are_carried_over_or_named(imported):
    settings, _, report = imported(f"{OPEN}max_queued_messages 500000\nmessage_size_limit 500\nmax_packet_size 900")
    assert (settings.queue_messages_max, settings.queue_bytes_max) == (500_000, 16 << 20)
    assert (settings.message_bytes_max, settings.in_flight_messages_max) == (500, 20)
    assert settings.session_expiry_s_max == 0xFFFF_FFFF
    for name in ("connections_max", "queue_bytes_max", "queue_total_bytes_max", "sessions_max", "retained_bytes_max"):
        assert name in report
    assert imported(f"{OPEN}max_connections 5\nlistener 2\nmax_connections 7").settings.connections_max == 12
    assert imported(f"{OPEN}max_connections 5\nlistener 2").settings.connections_max == 1_005
    assert imported("max_queued_bytes 100000000").settings.queue_total_bytes_max == 100_000_000
    assert imported("max_queued_messages 0").settings.queue_messages_max == 1_000_000


@pytest.mark.parametrize(
    "line",
    [
        *("listener", "listener 70000", "listener 0", "allow_anonymous yes", "max_queued_bytes 1k", "protocol coap"),
        *("topic a/#/b", "topic a up", "plugin_use absent", "persistent_client_expiration 5"),
    ],
)
def test_a_wrong_value_is_named_with_its_line(imported, line):
    with pytest.raises(ConfigError, match=rf"mosquitto.conf:2: {line.split()[0]} wants"):
        imported(f"\n{line}\n")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("include_dir {here}/nowhere", "nowhere can't be read"),
        ("password_file {passwords}\nper_listener_settings true", "has to come before"),
        (f"per_listener_settings true\npassword_file {{passwords}}\n{OPEN}", "opens port 1883 twice"),
        ("user " + "x" * conf_file.LINE_LENGTH_MAX, "the line is longer"),
        ("#" * (conf_file.FILE_BYTES_MAX + 1), "is larger than"),
        ("user x\n" * (conf_file.DIRECTIVES_MAX + 1), "more than 20000 directives"),
        ("listener 1\n" * 101, "more than 100 listeners"),
    ],
    ids=lambda value: value[:20],
)
def test_a_configuration_that_can_not_be_read_is_refused(imported, text, reason):
    with pytest.raises(ConfigError, match=reason):
        imported(text)


def test_pipes_devices_and_link_loops_are_refused_without_waiting(imported, tmp_path, files):
    (tmp_path / "loop").symlink_to(tmp_path / "loop")
    (tmp_path / "d").mkdir()
    for target in (files["pipe"], "/dev/zero", tmp_path, tmp_path / "loop"):
        (link := tmp_path / "d/odd.conf").symlink_to(target)
        with pytest.raises(ConfigError, match=r"odd\.conf"):
            convert(link)
        with pytest.raises(ConfigError, match=r"odd\.conf can't be read"):
            imported("include_dir {here}/d")
        link.unlink()


def test_a_configuration_may_come_from_a_pipe():
    reading, writing = os.pipe()
    with os.fdopen(reading), os.fdopen(writing, "w") as stream:
        stream.write("listener 1999 127.0.0.1\nallow_anonymous true\n")
        stream.close()
        assert "127.0.0.1:1999" in convert(Path(f"/dev/fd/{reading}")).toml


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_any_configuration_is_imported_or_refused_with_a_reason(tmp_path, files, seed):
    rng = Random(seed)
    names = sorted({*directives.SECURITY, *directives.OF_A_LISTENER})
    names += ["listener", "port", "bind_address", "per_listener_settings", "include_dir", "topic", "plugin", "x"] * 2
    names += ["plugin_load", "plugin_use", "plugin_opt_acl_file", "clientid_prefixes", "sys_interval", "max_keepalive"]
    names += ["max_queued_bytes", "max_queued_messages", "max_packet_size", "global_max_clients"]
    words = ["true", "false", "0", "1", "2", "1883", "-1", "9" * 18, "9" * 5000, "0x", "#", '"', '""', "lo", "::", "é"]
    words += ["\x7f", "\x1b[2J", "a/#", "out", "a" * 300, "..", "/dev/zero", "mosquitto_acl_file.so", str(tmp_path)]
    words += map(str, files.values())
    path, outcomes = tmp_path / "mosquitto.conf", set()
    for _ in range(400):
        lines = [" ".join([rng.choice(names), *rng.choices(words, k=rng.randint(0, 3))]) for _ in range(3)]
        content = "\n".join([OPEN, *lines][rng.randint(0, 1) :]).encode()
        path.write_bytes(rng.choices([content, content + rng.randbytes(8), rng.randbytes(200)], [8, 1, 1])[0])
        try:
            result = convert(path)
        except ConfigError:
            outcomes.add("refused")
            continue
        values = tomllib.loads(result.toml)
        assert all(str(finding).isprintable() for finding in result.findings)
        outcomes.add("failed" if result.errors else "imported")
        if not result.errors:
            device_access(EdgeSettings(id="e", uplink="mqtt://127.0.0.1:1", data_dir=tmp_path, **values))
    assert outcomes == {"refused", "failed", "imported"}
