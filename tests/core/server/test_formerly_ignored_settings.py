"""Tests the topic settings that 0.3.0 accepted and ignored."""

import pytest

from tests.cli.commands.stream_checks import Operator
from tests.support.commits import V0_3_0, parts_of
from tests.support.device import Device
from tests.support.gateway import Gateway


@pytest.mark.slow
def test_they_are_refused_and_streams_that_have_them_keep_working(tmp_path):
    with Gateway(tmp_path) as gateway, Device(gateway.ports["edge"], "pump") as device:
        operator = Operator(gateway.address("core"))
        with parts_of(V0_3_0.python_path()):
            gateway.start("core")
        for name in ("kept", "events"):
            operator.run(f"stream create {name} --set retention.ms=-1 --set preallocate=true")
        operator.run("stream delete events --yes")
        gateway.stop("core")
        gateway.start("core", "bridge", "edge")
        device.connect()
        device.publish_acknowledged([b"21.5"])
        gateway.wait_drained(60)
        for name in ("kept", "events"):
            settings = operator.json(f"stream describe {name}")["settings"]
            assert (settings["retention.ms"], settings["preallocate"]) == ("-1", "false")
        operator.run("stream alter kept --set segment.ms=1h")
        for command in ("create new", "alter kept"):
            assert "only 'false' is possible" in operator.run(f"stream {command} --set preallocate=true", 4).output
