"""The setting `site_key_streams`: what it changes in a batch, and what stays the same when it is switched on."""

import random
from contextlib import nullcontext

import pytest
from pydantic import ValidationError

from tests.bridge.raw_records import AS_B, OWN, formed, random_records, record, seal
from tests.cli.commands.tidegate import tidegate
from tests.support.commits import V0_3_0, parts_of
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.waiting import wait_until
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.uplink.record_checks import HEADERS_MAX, check_records
from tidegate_bridge.uplink.site_keys import SiteKeys
from tidegate_values.event import has_site_key
from tidegate_wire.records import check_batch, read_records

MARK = (b"key-format", b"edge/device")


def keyed(*records, stream="events", pattern="*", bytes_max=10**7):
    steps = check_records(formed(seal(b"".join(records), len(records)), stream), SiteKeys((pattern,), bytes_max))
    try:
        while True:
            next(steps)
    except StopIteration as finished:
        return finished.value


def keys_of(batch):
    return [one.key for one in read_records(batch.record_batch)]


def test_only_the_key_and_the_first_header_change():
    records = random_records(random.Random(1), 700)
    before, after = seal(b"".join(records), 700), keyed(*records).record_batch
    assert check_batch(after)._replace(crc=0, batch_length=0) == check_batch(before)._replace(crc=0, batch_length=0)
    for old, new in zip(read_records(before), read_records(after), strict=True):
        assert (new.key, list(new.headers)) == (b"a/" + old.key, [MARK, *old.headers])
        assert (new.offset, new.timestamp_ms, new.value) == (old.offset, old.timestamp_ms, old.value)


def test_a_site_can_not_write_the_key_of_another():
    batch = keyed(record(0, key=b"b/meter"), record(1, [MARK, *OWN], key=b"b/meter"), record(2, [], key=None))
    assert keys_of(batch) == [b"a/b/meter", b"a/b/meter", b"a/"]
    assert keyed(record(0, AS_B)).code == "wrong_edge"


@pytest.mark.parametrize(("stream", "pattern"), [("events", "plant-*"), ("tidegate.latest.events", "*")])
def test_other_streams_and_copies_of_latest_values_keep_their_keys(stream, pattern):
    assert keys_of(keyed(record(0), stream=stream, pattern=pattern)) == [b"meter"]


def test_limits_apply_to_the_rewritten_records():
    assert keyed(record(0), record(1), bytes_max=2 * len(record(0))).code == "message_too_large"
    assert keys_of(keyed(record(0), bytes_max=len(record(0)))) == [b"a/meter"]
    assert keyed(record(0, OWN + [(b"", b"")] * (HEADERS_MAX - len(OWN)))).code == "malformed_batch"


@pytest.mark.parametrize(("pattern", "words"), [("freezers/#", "can't match a stream"), ("tidegate.*", "own streams")])
def test_a_pattern_that_can_have_no_effect_is_rejected(pattern, words):
    with pytest.raises(ValidationError, match=words):
        BridgeSettings(listen="127.0.0.1:0", core=["127.0.0.1:9092"], site_key_streams=[pattern])


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "is_edge_old", [pytest.param(False, marks=pytest.mark.long), True], ids=["this edge", "edge 0.3.0"]
)
def test_each_event_arrives_once_and_in_order_across_the_switch(tmp_path, is_edge_old):
    """Batches are stored but unacknowledged at the switch. This edge's batches also outgrow the bridge's limit."""
    edge_version = parts_of(V0_3_0.python_path()) if is_edge_old else nullcontext()
    names, payloads = ("pump", "edge-1/pump", "kühler"), [b"%d" % number for number in range(600)]
    limits = [] if is_edge_old else ["--batch-bytes-max=8000", "--records-bytes-max=8000"]
    options = {"edge": ["--reconnect-delay-s-max=0.2", "--default-partition-by=device"], "bridge": limits}
    (tmp_path / "run").mkdir()

    def publish(some):
        for name in names:
            with Device(gateway.ports["edge"], name) as device:
                device.connect()
                device.publish_acknowledged(some)

    with Gateway(tmp_path / "run", options=options) as gateway:
        relay = gateway.site.add_relay()
        gateway.start("core", "bridge")
        with edge_version:
            gateway.start("edge")
        publish(payloads[:10])
        gateway.site.wait_drained()
        relay.drop_publishes(b"/ack")
        publish(payloads[10:200])
        wait_until(lambda: relay.packets_dropped > 0, 60, "a batch is stored and not acknowledged")
        gateway.kill("bridge")
        publish(payloads[200:])
        relay.mend()
        gateway.options["bridge"] = [*limits, "--site-key-streams=*"]
        gateway.start("bridge")
        gateway.site.wait_drained()
        events = gateway.read("events")
        assert is_edge_old or "with site keys, the batch exceeds" in gateway.part("bridge").output()
    for name in names:
        own = [event for event in events if event.device_id == ("edge-1", name)]
        assert [event.payload for event in own] == payloads
        assert len({event.partition for event in own}) == 1
        assert not has_site_key(own[0])
        assert all(map(has_site_key, own[200:]))


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_status_reports_a_bridge_that_lacks_the_setting(tmp_path):
    def status():
        return " ".join(tidegate("status", "--core", gateway.address("core"), timeout_s=90).stdout.split())

    options = {"bridge": ["--bridge-id=one", "--site-key-streams=events"], "bridge-2": ["--bridge-id=two"]}
    with Gateway(tmp_path, options=options) as gateway:
        gateway.start("core", "bridge", "bridge-2")
        wait_until(lambda: "Bridge two lacks events in site_key_streams" in status(), 90, "status reports it")
        assert "Bridge one lacks" not in status()
