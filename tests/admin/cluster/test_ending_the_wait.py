"""The commands that end the wait for a sink say so, and ask first."""

import time

import pytest

from tests.cli.commands.stream_checks import Operator
from tests.sinks.rig import copy_to_end, create_stream, running_core, sink


@pytest.mark.slow
def test_ending_the_wait_for_a_stopped_sink_needs_a_confirmation_and_restoring_it_does_not(tmp_path):
    with running_core(tmp_path) as core:
        run, options = Operator(core.address).run, ("--to", tmp_path / "files", "--group=copy")
        create_stream(core, "events").produce("events", 1, partitions=1)
        copy_to_end("parquet", core, "events", *options)
        with sink("parquet", core, "events", tmp_path, *options) as process:
            process.wait_ready()
            assert process.terminate() == 0
        core.produce("events", 3, partitions=1, time_ms=int(1000 * time.time()))
        assert "7d, waits for sinks" in run("stream list").stdout
        assert "may delete the 3 events that the sink has not copied" in run("group delete copy", 2).stderr
        assert "events that group copy has not copied" in run("stream alter events --retention 8d", 2).stderr
        assert "waits" not in run("stream alter events --retention 7d --yes").stdout
        assert "waits for sinks" in run("stream alter events --unset retention.ms").stdout
