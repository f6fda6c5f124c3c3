"""Clients that need hardware, or are too large to install for each run, as the bytes of a session with a real edge.

Written from MQTT 3.1.1 and the clients' default topics, not captured, and without our codec. `>` is sent and `<`
expected: a first byte, then the body in hex, with "strings" after their length and 'payloads' as they are. `cut` loses
the connection.
"""

import re
import socket

from tests.support.gateway import lone_site
from tests.support.site import DEADLINE_S

TRANSCRIPT = """
# Tasmota: a login, a retained will of QoS 1, all else at QoS 0
tasmota > 10 "MQTT" 04 ee 001e "DVES_A1B2C3" "tele/plug/LWT" "Offline" "DVES_USER" "DVES_PASS"
tasmota < 20 0000
tasmota > 31 "tele/plug/LWT" 'Online'
tasmota > 30 "cmnd/plug/POWER"
tasmota > 82 0002 "cmnd/plug/#" 00
tasmota < 90 0002 00

# Home Assistant: finds it, switches it, misses it
home > 10 "MQTT" 04 06 003c "4fXq0home" "homeassistant/status" "offline"
home < 20 0000
home > 82 0001 "homeassistant/+/+/+/config" 00 "tele/+/LWT" 00 "zigbee2mqtt/bridge/state" 00
home < 90 0001 000000
home < 31 "tele/plug/LWT" 'Online'
home > 30 "cmnd/plug/POWER" 'ON'
tasmota < 30 "cmnd/plug/POWER" 'ON'
tasmota cut
home < 30 "tele/plug/LWT" 'Offline'

# ESPHome: a session that is kept, over a deep sleep
esphome > 10 "MQTT" 04 24 000f "porch-a1b2c3" "porch/status" "offline"
esphome < 20 0000
esphome > 82 0001 "porch/light/lamp/command" 00
esphome < 90 0001 00
esphome > 31 "homeassistant/light/porch/lamp/config" '{}'
home < 30 "homeassistant/light/porch/lamp/config" '{}'
esphome > e0
esphome cut
esphome > 10 "MQTT" 04 24 000f "porch-a1b2c3" "porch/status" "offline"
esphome < 20 0100
home > 30 "porch/light/lamp/command" 'ON'
esphome < 30 "porch/light/lamp/command" 'ON'

# zigbee2mqtt: subscribed to all of its own topics, it hears itself
zigbee > 10 "MQTT" 04 2e 003c "mqttjs_0a1b2c3d" "zigbee2mqtt/bridge/state" "offline"
zigbee < 20 0000
zigbee > 33 "zigbee2mqtt/bridge/state" 9c40 'online'
zigbee < 40 9c40
home < 30 "zigbee2mqtt/bridge/state" 'online'
zigbee > 82 9c41 "zigbee2mqtt/#" 00
zigbee < 90 9c41 00
zigbee < 31 "zigbee2mqtt/bridge/state" 'online'
zigbee > 30 "zigbee2mqtt/Küche Licht" '{"state":"ON"}'
zigbee < 30 "zigbee2mqtt/Küche Licht" '{"state":"ON"}'

# Telegraf with persistent_session: what it had not written, and so not acknowledged, comes again
telegraf > 10 "MQTT" 04 00 003c "telegraf"
telegraf < 20 0000
telegraf > 82 0001 "sensors/#" 01
telegraf < 90 0001 01
home > 32 "sensors/boiler" 0007 'boiler celsius=71.3'
home < 40 0007
telegraf < 32 "sensors/boiler" 0001 'boiler celsius=71.3'
telegraf cut
telegraf > 10 "MQTT" 04 00 003c "telegraf"
telegraf < 20 0100
telegraf < 3a "sensors/boiler" 0001 'boiler celsius=71.3'
telegraf > 40 0001
telegraf > c0
telegraf < d0
"""


def packet(words):
    data = b""
    for string, payload, digits in re.findall(r""""(.*?)"|'(.*?)'|(\w+)""", words):
        data += len(string.encode()).to_bytes(2) if string else b""
        data += (string + payload).encode() + bytes.fromhex(digits)
    assert len(data) <= 128, "the remaining length is one byte"
    return bytes([data[0], len(data) - 1]) + data[1:]


def test_each_client_hears_just_what_it_expects(tmp_path):
    with lone_site(tmp_path) as site:
        site.start()
        clients = {}
        for name, verb, words in re.findall(r"^(\w+) (\S+)(.*)", TRANSCRIPT, re.MULTILINE):
            if name not in clients:
                link = site.gateway.enter_context(socket.create_connection(("127.0.0.1", site.port()), DEADLINE_S))
                clients[name] = link, site.gateway.enter_context(link.makefile("rb"))
            link, received = clients[name]
            if verb == ">":
                link.sendall(packet(words))
            elif verb == "<":
                assert received.read(len(packet(words))) == packet(words), (name, words)
            else:
                received.close()
                link.close()
                del clients[name]
