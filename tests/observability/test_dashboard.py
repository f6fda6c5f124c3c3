"""Draws the dashboard tidegate.json from a real Prometheus that scrapes only the servers."""

import os
import tempfile
from pathlib import Path

import pytest

from tests.observability.conftest import read_in_a_group
from tests.observability.prometheus import dashboard, scraping
from tests.support.gateway import BRIDGES, Gateway
from tests.support.peers import require_peer
from tests.support.processes import mosquitto_broker
from tests.support.site import PATIENCE_S
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.peer("prometheus"), pytest.mark.timeout(900)]

PANELS = [one for one in dashboard("tidegate")["panels"] if one["type"] != "row"]
SITE = """
presence_interval_s = 0.5
[[streams]]
name = "forbidden"
topics = ["forbidden"]
[[streams]]
name = "small"
topics = ["small"]
"""


@pytest.mark.parametrize("has_broker", [False, True], ids=["direct", "broker"])
def test_every_query_has_data_and_two_bridges_count_a_site_once(tmp_path, has_broker):
    """Behind a broker, both bridges export both sites. Otherwise each bridge has one."""

    def shown(title):
        (target,) = next(one["targets"] for one in PANELS if one["title"] == title)
        return {"".join(one["metric"].values()): float(one["value"][1]) for one in prometheus.draw(target)}

    def wait_for(title, values):
        wait_until(lambda: shown(title), PATIENCE_S, f"{title} is {values}", every_s=0.5, holds=values.__eq__)

    def empty():
        return [target["expr"] for one in PANELS for target in one["targets"] if not prometheus.draw(target)]

    with Gateway(tmp_path) as gateway:
        if has_broker:
            gateway.broker_port = gateway.enter_context(mosquitto_broker(require_peer("mosquitto"), tmp_path))
        for name in ("core", *BRIDGES):
            gateway.options[name] += ["--metrics-listen", gateway.address(f"{name}-metrics")]
        for name in BRIDGES:
            gateway.options[name] += ["--streams", "events,small"]
        mill, dam = (gateway.add_site(name, SITE) for name in ("mill", "dam"))
        gateway.data_dirs["dam"] = Path(gateway.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        if not has_broker:
            dam.add_relay(BRIDGES[1])
        gateway.start("core")
        gateway.must("stream", "create", "small", "--set=max.message.bytes=2000")
        gateway.start(*BRIDGES, "mill", "dam")
        targets = {"core": ["core"], "bridge": BRIDGES}
        targets = {job: [gateway.address(f"{name}-metrics") for name in names] for job, names in targets.items()}
        prometheus = gateway.enter_context(scraping(targets, tmp_path))
        wait_for("Sites online", {"": 2})
        wait_for("Events lost, 1 h", {"mill": 0, "dam": 0})

        mill.deliver(10)
        dam.deliver(10)
        read_in_a_group(gateway.address("core"), 20)
        # The panel must leave out this error. The only other one is that a new topic has no leader for a moment.
        unknown = 'rate(tidegate_core_request_errors_total{api="Metadata", error="unknown_topic_or_partition"}[5m])'
        wait_until(lambda: prometheus.query(unknown), PATIENCE_S, "a client has asked for a topic that does not exist")
        assert {name for name in shown("Errors") if "Metadata" in name} <= {"Metadataleader_not_available"}
        mill.client("pump")
        mill.publish(3, "small", padding=lambda: os.urandom(4000))  # the core refuses these, so they are lost
        dam.publish(2, "forbidden")  # no bridge accepts these, so they wait
        wait_until(empty, PATIENCE_S, "every query has data", every_s=1, holds=lambda queries: not queries)
        wait_for("Devices connected", {"mill": 1, "dam": 0})
        wait_for("Waiting at sites", {"": 2})
        wait_for("Backlog", {"mill": 0, "dam": 2})
        wait_for("Events lost, 24 h", {"": 3})
        wait_for("Events lost, 1 h", {"mill": 3, "dam": 0})
        assert shown("Problems")["in RAM"] == 1

        gateway.stop("dam")
        wait_for("Sites online", {"": 1})
        wait_for("Uplink up", {"mill": 1, "dam": 0})

        for name in BRIDGES:  # a new bridge exports nothing about a site that is offline
            gateway.stop(name)
        wait_until(lambda: not prometheus.query("tidegate_bridge_edge_online"), PATIENCE_S, "the series are stale")
        gateway.start(*BRIDGES)
        wait_for("Uplink up", {"mill": 1, "dam": 0})
        wait_for("Backlog", {"mill": 0, "dam": 2})
        wait_for("Events lost, 1 h", {"mill": 3, "dam": 0})
