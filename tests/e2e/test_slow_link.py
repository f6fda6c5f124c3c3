"""Runs docs/how-to/slow-link.md as printed, with only the addresses replaced."""

import sys

from tests.e2e.test_sparkplug import run
from tests.sinks.rig import page
from tests.support.gateway import Gateway, Wiring
from tests.support.markdown import programs_of


def test_an_alarm_and_the_newest_values_pass_the_backlog(tmp_path):
    with Gateway(tmp_path, Wiring(options={"edge": ["--config", str(tmp_path / "edge.toml")]})) as gateway:
        text = page("slow-link", {"127.0.0.1:1883": gateway.address("edge"), "127.0.0.1:9092": gateway.address("core")})
        (tmp_path / "edge.toml").write_text(*programs_of(text, "toml"))
        gateway.start("core", "bridge", "edge")
        assert "alarm/siren-0001" in run("sh", "-ec", *programs_of(text, "sh"))[-1]
        assert run(sys.executable, "-c", *programs_of(text)) == programs_of(text, "text")[0].splitlines()
        assert dict(gateway.query_edge("SELECT name, events FROM streams"))["machines"] > 0
