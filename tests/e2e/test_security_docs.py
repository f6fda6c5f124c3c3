"""Sets up TLS and ACLs by hand, runs the page on password files there, and compares the commands' output."""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path

import pytest

from tests.support.machines import Machines, steps_of
from tests.support.markdown import blocks_of, how_to
from tests.support.peers import require_peer

ROOT = Path(__file__).parents[2]
TEXT = how_to("manual-tls", "password-files", "manual-access")

_FILE = re.compile(r"# (?:(?P<machine>[\w-]+): )?(?P<path>[\w/.-]+)(?P<appended>, appended)?\n")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_what_the_page_shows_is_what_happens(tmp_path: Path) -> None:
    for program in ("mosquitto_pub", "kcat"):
        require_peer(program)
    with Machines(tmp_path) as machines:
        # Its own loopback is on this machine an address like the others.
        for block in blocks_of(TEXT.replace("127.0.0.1", "10.0.1.7")):
            if block.language in {"toml", "conf", "properties"}:
                file = _FILE.match(block.text)
                assert file is not None, block.text
                if file["machine"]:
                    appended = file["appended"] is not None
                    machines.write(file["machine"], file["path"], block.text, appended=appended)
                else:
                    (machines.home("") / file["path"]).write_text(block.text, encoding="utf-8")
            if block.language == "toml":
                tomllib.loads(block.text)
            elif block.language == "console":
                for step in steps_of(block.text):
                    machines.run(step)
        lines = machines.service("core-1", "tidegate-core").output().splitlines()
        refused = {json.loads(line)["principal"] for line in lines if "access_refused" in line}
        assert refused == {"User:plant-7"}, "the page gives the monitor and the group what they need"


def test_reasons_that_the_page_explains_are_those_that_are_logged() -> None:
    files = (
        "runtime/tidegate_runtime/tls/identity.py",
        "broker/tidegate_broker/connections/publisher.py",
        "edge/tidegate_edge/devices/access.py",
        "bridge/tidegate_bridge/uplink/endpoint_transport.py",
    )
    sources = "".join((ROOT / file).read_text(encoding="utf-8") for file in files)
    page = how_to("troubleshooting")
    rows = page[page.index("| reason in the log |") :].split("\n\n")[0].splitlines()[2:]
    for row in rows:
        reason = row.split("|")[1].strip()
        assert reason.strip(".") in sources, reason
    assert len(rows) >= 5
