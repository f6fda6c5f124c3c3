"""README.md: its blocks are pasted whole, on other ports and in another folder."""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support.markdown import programs_of
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import Process, accepts_connections, wait_until

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "README.md").read_text(encoding="utf-8")
PAYLOAD = '{"temperature": 71.3}'


def wait_printed(process, expected):
    wait_until(lambda: not process.running() or expected in process.output(), 60, f"{expected} is printed")
    assert expected in process.output()


def test_what_is_pasted_shows_the_event_to_tail_kcat_and_a_consumer(tmp_path):
    require_peer("mosquitto_pub")
    require_peer("kcat")
    ports = {number: free_port() for number in ("9092", "1883", "1884")}
    text = re.sub("|".join(ports), lambda found: str(ports[found[0]]), TEXT).replace("/tmp/tidegate", str(tmp_path))
    (block,), (program,), (kcat,) = programs_of(text, "bash"), programs_of(text), re.findall("`(kcat .*)`", text)
    script = f"trap 'kill -9 $(jobs -p)' EXIT\n{block}\nwait"
    path = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    with Process(["bash", "-c", script], tmp_path / "shell.log", path) as shell:
        try:
            wait_until(lambda: accepts_connections(ports["9092"]), 60, "the core listens")
            with Process([sys.executable, "-c", program], tmp_path / "consumer.log") as consumer:
                wait_printed(shell, f"sensors/boiler {PAYLOAD}")
                wait_printed(consumer, "sensors/boiler {'temperature': 71.3}")
                assert "oslo-3" in consumer.output()
            printed = subprocess.check_output(["bash", "-c", kcat], text=True, timeout=60)
        finally:
            shell.terminate()
    assert re.search(r"edge=oslo-3,topic=sensors/boiler,sequence=1,received=\d+ " + re.escape(PAYLOAD), printed)


def test_the_commands_for_make_are_targets_of_the_makefile():
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"(?: {4}|`)make (\w+)", TEXT + (ROOT / "docs" / "contributing.md").read_text()))
    assert {"demo", "test", "check", "bench"} <= targets
    assert all(re.search(rf"^{target}:", makefile, re.MULTILINE) for target in targets)
