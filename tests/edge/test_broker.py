"""The edge's process as the broker of a site."""

import json
import socket

import pytest
from paho.mqtt.client import MQTTv31

from tests.support.certificates import Authority
from tests.support.device import Device
from tests.support.gateway import lone_site
from tests.support.site import DEADLINE_S
from tests.support.tmpfs import small_disk
from tests.support.waiting import wait_until
from tidegate_broker import EndpointStats
from tidegate_broker.password_file import PasswordHash
from tidegate_edge.devices.sys_topics import SysTopics
from tidegate_edge.settings import EdgeSettings
from tidegate_wire.mqtt.packets import Puback


@pytest.mark.slow
def test_sessions_retained_messages_wills_and_the_names_of_devices_survive_a_kill_9(tmp_path):
    with lone_site(tmp_path) as site:
        site.start()
        site.client("historian", clean_session=False).listen("pump/#", qos=2).leave()
        pump = site.client("pump", will=("pump/status", "dead"), keepalive=4)
        for number in range(3):
            pump.say("pump/state", str(number), qos=2, retain=True)
        site.edge.kill()
        site.start()
        assert site.client("dashboard").listen("pump/state").hear() == ("pump/state", "2")
        historian = site.client("historian", clean_session=False)
        assert historian.flags.session_present
        assert [historian.hear()[1] for _ in range(4)] == ["0", "1", "2", "dead"]
        assert site.query("SELECT device FROM devices") == [("pump",)]


@pytest.mark.slow
def test_below_the_disks_minimum_the_site_goes_on_and_no_event_is_acknowledged(tmp_path):
    with lone_site(tmp_path, 'local = ["lamp/#"]') as site:
        site.start("--disk-free-bytes-min", str(1 << 60))
        lamp = site.client("lamp", clean_session=False).listen("#")
        event = site.client("meter").publish("meter", "7", qos=1)
        assert lamp.hear() == ("meter", "7")
        site.edge.wait_for_log("disk_full", DEADLINE_S)
        site.client("switch").say("lamp/set", "on", qos=2, retain=True)
        assert lamp.hear() == ("lamp/set", "on")
        assert not event.is_published()
        site.edge.kill()
        site.start()
        assert site.client("later").listen("#").hear() == ("lamp/set", "on")


@pytest.mark.slow
def test_a_stop_without_room_writes_down_what_nobody_sends_again_and_calls_nobody_dead(tmp_path):
    with lone_site(tmp_path) as site:
        site.start("--disk-free-bytes-min", str(1 << 60))
        meter = site.client("meter", will=("meter/status", "dead")).listen("#")
        for qos in (0, 1, 0, 0):
            meter.publish("meter/status", "alive", qos, retain=True)
            meter.hear()
        assert site.edge.terminate(DEADLINE_S) == 0
        ((loss,),) = site.query("SELECT payload FROM all_events")
        assert json.loads(loss).items() >= {"device": "meter", "count": 3}.items()
        site.start()
        assert site.client("later").listen("#").hear() == ("meter/status", "alive")


@pytest.mark.slow
def test_an_edge_starts_and_serves_its_site_on_a_disk_without_a_free_byte(tmp_path):
    with small_disk(tmp_path, 32 << 20) as disk, lone_site(tmp_path, 'local = ["lamp/#"]') as site:
        for topic, payload in (("lamp/folded", "1"), ("lamp/noted", "2" * 100_000)):
            site.start("--data-dir", str(disk.path))
            site.client("switch").say(topic, payload, retain=True)
            site.edge.kill()
        (disk.path / "event-log.db-reserve").unlink()
        disk.fill()
        site.start("--data-dir", str(disk.path))
        assert "disk_full" in site.edge.output()
        lamp = site.client("lamp", clean_session=False).listen("lamp/#")
        assert {lamp.hear(), lamp.hear()} == {("lamp/folded", "1"), ("lamp/noted", "2" * 100_000)}
        site.client("switch").say("lamp/set", "on", retain=True)
        assert lamp.hear() == ("lamp/set", "on")
        disk.make_room()
        site.client("meter").say("meter", "7")
        site.edge.kill()
        site.start("--data-dir", str(disk.path))
        later = site.client("later").listen("lamp/#")
        assert {later.hear()[0] for _ in range(3)} == {"lamp/folded", "lamp/noted", "lamp/set"}


@pytest.mark.slow
def test_what_goes_up_what_stays_and_what_is_too_large(tmp_path):
    config = 'forward = ["sensors/#"]\nlocal = ["sensors/+/log"]\nmessage_bytes_max = 1000\nsys_interval_s = 0.1'
    with lone_site(tmp_path, config) as site:
        site.start()
        old = site.client("old", protocol=MQTTv31).listen("#")
        for topic in ("sensors/1", "sensors/1/log", "lamp"):
            old.say(topic, "x")
            assert old.hear() == (topic, "x")
        assert site.query("SELECT topic FROM all_events") == [("sensors/1",)]
        with Device(site.port(), "camera") as camera:
            camera.connect()
            camera.publish(bytes(2_000_000), 1, dup=True)
            camera.receive(Puback)
        ((loss,),) = site.query("SELECT payload FROM all_events WHERE stream = 'tidegate.losses'")
        assert json.loads(loss).items() >= {"device": "camera", "size_bytes": 2_000_000, "count": 1}.items()
        old.listen("$SYS/broker/subscriptions/count")
        wait_until(lambda: old.hear()[1] == "2", DEADLINE_S, "$SYS follows")


@pytest.mark.slow
def test_each_listener_has_its_rules_and_a_renewed_certificate_is_shown(tmp_path):
    identity = Authority(tmp_path / "first").identity("site")
    (tmp_path / "passwords").write_text(f"anna:{PasswordHash.of(b'secret', salt=bytes(12))}\n")
    (tmp_path / "acl").write_text("user anna\ntopic public/#\n")
    config = f"""
        password_file = "{tmp_path}/passwords"
        acl_file = "{tmp_path}/acl"
        tls_certificate = "{identity.certificate}"
        tls_key = "{identity.key}"
        tls_listen = "127.0.0.1:0"
        tls_require_certificate = false
        listen_ws = "127.0.0.1:0"
        listen_wss = "127.0.0.1:0"
        listeners = [{{listen = "127.0.0.1:0", own_rules = true}}]
    """
    with lone_site(tmp_path, config) as site:
        site.start()
        inside = site.client("inside", port=site.port("listeners.0"))
        tls, websocket = {"authority": identity.authorities}, {"transport": "websockets"}
        for name, way in {
            "listen": {},
            "tls_listen": tls,
            "listen_ws": websocket,
            "listen_wss": tls | websocket,
        }.items():
            assert site.client("stranger", port=site.port(name), **way).code.is_failure
            anna = site.client(name, port=site.port(name), login=("anna", "secret"), **way).listen("#")
            inside.say("private", "x")
            anna.say("public/large", "x" * 200_000)
            assert anna.hear() == ("public/large", "x" * 200_000)
        with socket.create_connection(("127.0.0.1", site.port("listen_ws")), DEADLINE_S) as browser:
            browser.sendall(b"GET / HTTP/1.1\r\nHost: site\r\n\r\n")
            assert b"This is MQTT over WebSocket" in browser.recv(1000, socket.MSG_WAITALL)
        renewed = Authority(tmp_path / "second").identity("site")
        renewed.key.replace(identity.key)
        renewed.certificate.replace(identity.certificate)
        again = site.client(
            "again", port=site.port("tls_listen"), login=("anna", "secret"), authority=renewed.authorities
        )
        assert not again.code.is_failure
        assert "Traceback" not in site.edge.output()


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        ({"listen_wss": "127.0.0.1:1"}, "set tls_certificate and tls_key"),
        ({"listeners": [{"listen": "127.0.0.1:1", "password_file": "p"}]}, "set own_rules too"),
        ({"listeners": [{"listen": "127.0.0.1:1", "require_certificate": True}]}, "set tls too"),
        ({"local": ["a/#/b"]}, "not a topic filter"),
    ],
)
def test_a_setting_that_would_do_nothing_is_refused(tmp_path, wrong, words):
    with pytest.raises(ValueError, match=words):
        EdgeSettings(id="e", uplink="mqtt://127.0.0.1:1", data_dir=tmp_path, **wrong)


def test_a_load_is_a_count_a_minute():
    topics = SysTopics("tidegate", 0)
    for second in range(0, 901, 10):
        figures = topics.read(EndpointStats(messages_received=2 * second), 0, second)
    assert figures["load/publish/received/1min"] == "120.00"
    assert figures["load/publish/received/15min"] == "75.85"  # 120 (1 - 1/e)
    assert figures["uptime"] == "900 seconds"
