"""A simulated Sparkplug node against a real edge: rebirth requests and lost connections."""

import queue
import subprocess
import sys

import pytest

from tests.support.gateway import lone_site
from tests.support.site import DEADLINE_S
from tidegate_wire.sparkplug.births import Published
from tidegate_wire.sparkplug.codec import decode, encode
from tidegate_wire.sparkplug.message import REBIRTH, Metric
from tidegate_wire.sparkplug.sessions import Sessions, Source
from tidegate_wire.sparkplug.topics import parse_topic


@pytest.mark.slow
@pytest.mark.parametrize("version", ["3.1.1", "5"])
def test_a_node_is_born_again_on_request_and_after_a_lost_connection(tmp_path, version):
    heard, sessions = queue.Queue(), Sessions(lambda _: [])

    def until(is_wanted):
        while True:
            packet = heard.get(timeout=DEADLINE_S)
            topic = parse_topic(packet.topic)
            context = sessions.take(Published("e", "s", topic, 0, 0, packet.payload), Source(("s", 0), 0))
            message = decode(topic, packet.payload, context)
            assert (message.is_birth_known, message.missed) == (True, 0)
            if is_wanted(message):
                return message

    with lone_site(tmp_path) as site:
        site.start()
        host = site.client("host").listen("spBv1.0/#")
        host.on_message = lambda _client, _data, packet: heard.put(packet)
        options = ["--sparkplug-group", "g", "--devices", "1", "--seconds", "0", "--rate", "500"]
        target = ["--target", f"mqtt://127.0.0.1:{site.port()}", "--mqtt-version", version]
        with subprocess.Popen([sys.executable, "-m", "tidegate", "sim", *options, *target]) as node:
            try:
                until(lambda message: message.type == "DDATA")
                host.publish("spBv1.0/g/NCMD/d-0001", encode([Metric(REBIRTH, "Boolean", True)]))
                assert until(lambda message: message.type == "NBIRTH").values["bdSeq"] == 0
                site.client("d-0001").leave()  # takes the node's session over
                assert until(lambda message: message.type == "NDEATH").stale["sensor"] == ("temperature",)
                assert until(lambda message: message.type == "NBIRTH").values["bdSeq"] == 1
            finally:
                node.kill()
