"""An edge retains Sparkplug births for hosts that connect later."""

from types import SimpleNamespace

import pytest

from tests.support.gateway import lone_site
from tidegate_edge.devices.sparkplug_certificates import PREFIX, SparkplugCertificates
from tidegate_wire.mqtt.messages import Burst


def test_only_births_are_retained_and_the_oldest_make_room():
    retained = {}
    broker = SimpleNamespace(publish=lambda topic, payload, retain: retained.update({topic: payload}))
    kinds = ["NBIRTH/a", "NBIRTH/b", "NDATA/a", "NBIRTH/a", "NBIRTH/a/b", "DBIRTH/a/d"]
    burst = Burst("client", [f"spBv1.0/g/{kind}" for kind in kinds], [b"1", b"2", b"3", b"4", b"5", b"6"], [0] * 6)
    SparkplugCertificates(broker, bytes_max=2_500).take([burst])
    expected = {"NBIRTH/a": b"4", "NBIRTH/b": b"", "DBIRTH/a/d": b"6"}
    assert retained == {f"{PREFIX}spBv1.0/g/{kind}": payload for kind, payload in expected.items()}


@pytest.mark.slow
def test_a_host_that_connects_later_gets_the_birth_and_no_client_can_replace_it(tmp_path):
    topic = "spBv1.0/g/NBIRTH/n"
    with lone_site(tmp_path) as site:
        site.start()
        node = site.client("node")
        node.say(topic, "birth")
        node.say(PREFIX + topic, "forged", retain=True)
        assert site.client("host").listen("$sparkplug/#").hear() == (PREFIX + topic, "birth")
        assert site.query("SELECT topic FROM all_events") == [(topic,)]
