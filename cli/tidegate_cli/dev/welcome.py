"""Prints the welcome of `tidegate dev`: the addresses, and commands to try."""

from __future__ import annotations

import json
import shlex
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from rich.text import Text

from tidegate_cli.dev.data_dir import EDGE, SECOND_EDGE
from tidegate_cli.dev.options import default_data_dir
from tidegate_cli.dev.state import Ports
from tidegate_cli.local.narrator import WATER
from tidegate_cli.local.topology import STREAM


def kcat_line(ports: Ports) -> str:
    """Return a kcat command that prints the newest event and those that follow."""
    return f"kcat -b 127.0.0.1:{ports.kafka[0]} -t {STREAM} -C -u -q -o -1 -f '%k  %s\\n'"


def mosquitto_line(ports: Ports) -> str:
    """Return a mosquitto_pub command that publishes an event as a device would."""
    return f"mosquitto_pub -p {ports.mqtt} -q 1 -i boiler -t sensors/boiler -m '{{\"celsius\": 71.3}}'"


def python_program(ports: Ports) -> str:
    """Return a consumer of five lines. Its empty line ends the function in an interactive Python."""
    return f"""\
import asyncio; from tidegate import Consumer
async def main():
    async with Consumer("{STREAM}", core="127.0.0.1:{ports.kafka[0]}", start="latest") as it:
        async for e in it: print(e.device_id, e.topic, e.payload)

asyncio.run(main())"""


def command(words: str) -> str:
    """`tidegate WORDS` as it has to be typed in this folder."""
    return f"tidegate {words}" if shutil.which("tidegate") else f"{Path(python_name()).parent / 'tidegate'} {words}"


def dev_command(words: str, data_dir: Path) -> str:
    """`tidegate dev WORDS` for this data directory."""
    named = "" if data_dir == default_data_dir() else f" --data-dir {shlex.quote(str(data_dir))}"
    return command(f"dev {words}{named}")


def python_name() -> str:
    """The Python that has the SDK, as it may be typed here."""
    executable = Path(sys.executable)
    here = Path.cwd()
    return str(executable.relative_to(here)) if executable.is_relative_to(here) else str(executable)


WIDTH: Final = 80
"""The width of a terminal of the default size."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Welcome:
    """Formats the welcome as text or as JSON."""

    ports: Ports
    data_dir: Path
    devices: int
    rate_hz: float
    seconds: float
    """The time from start to readiness."""
    resumed_events: int
    """The events that the edge had stored before this run. It is 0 for a new environment."""

    def to_json(self) -> str:
        """The endpoints as one JSON object."""
        return json.dumps(endpoints(self.ports, self.data_dir) | {"ready_after_s": round(self.seconds, 2)})

    def rows(self) -> list[tuple[str, str, str]]:
        """Return each endpoint's name, address and description."""
        first, *others = self.ports.kafka
        rest = ", ".join(f"core-{number} at :{port}" for number, port in enumerate(others, start=2))
        rate = f"{self.devices * self.rate_hz:,g} events/s"
        who = f"{self.devices} devices, {rate}" if self.devices else "no devices: publish yourself"
        return [
            ("MQTT", f"mqtt://127.0.0.1:{self.ports.mqtt}", f"the site {EDGE}"),
            ("MQTT", f"mqtt://127.0.0.1:{self.ports.second_mqtt}", f"the site {SECOND_EDGE}"),
            ("uplink", f"mqtt://127.0.0.1:{self.ports.uplink}", "the bridge, for edges of your own"),
            ("Kafka", f"127.0.0.1:{first}", f"core-1; {rest}"),
            ("stream", STREAM, who),
            ("data", _home(self.data_dir), self._age()),
        ]

    def tries(self) -> list[tuple[str, str]]:
        """Return the things to try, each with the lines to paste."""
        return [
            ("read", kcat_line(self.ports)),
            ("publish", mosquitto_line(self.ports)),
            (f"read from Python ({python_name()})", python_program(self.ports)),
        ]

    def faults(self) -> list[tuple[str, str]]:
        """Return the commands that inject a failure, each with what it shows."""
        return [
            (dev_command("kill-leader", self.data_dir), "kill a leader; another takes over"),
            (dev_command("cut-uplink 10", self.data_dir), "simulate an outage of one site"),
            (command(f"tui --core 127.0.0.1:{self.ports.kafka[0]}"), "open the monitor"),
        ]

    def text(self) -> Text:
        """Return the whole welcome. Commands are not indented, so that they can be copied unchanged."""
        text = Text.assemble(("\nTidegate", f"bold {WATER}"), (" runs here", "bold"))
        text.append(f"   up in {self.seconds:.1f} s\n\n", "dim")
        for what, where, who in self.rows():
            text.append(f"  {what:<8}", WATER).append(f"{where:<25}", "bold").append(f" {who}\n", "dim")
        for number, (what, lines) in enumerate(self.tries(), start=1):
            text.append(f"\n{number}", f"bold {WATER}").append(f"  {what}\n", "bold").append(f"{lines}\n")
        text.append("\nthen break it", "bold").append(", from another terminal\n")
        width = max(len(words) for words, _ in self.faults())
        between = "   " if width + max(len(what) for _, what in self.faults()) <= WIDTH - 5 else "\n      "
        for words, what in self.faults():
            text.append(f"  {words:<{width}}").append(f"{between}{what}\n", "dim")
        text.append("\nCtrl+C stops everything and keeps the data.", "dim")
        return text

    def _age(self) -> str:
        return f"resumed, {self.resumed_events:,} events so far" if self.resumed_events else "new; kept after you stop"


def endpoints(ports: Ports, data_dir: Path) -> dict[str, object]:
    """Return the addresses as values for programs."""
    return {
        "kafka": ports.core,
        "mqtt": f"mqtt://127.0.0.1:{ports.mqtt}",
        "uplink": f"mqtt://127.0.0.1:{ports.uplink}",
        "stream": STREAM,
        "edge": EDGE,
        "second_edge": SECOND_EDGE,
        "second_mqtt": f"mqtt://127.0.0.1:{ports.second_mqtt}",
        "data_dir": str(data_dir),
    }


def _home(path: Path) -> str:
    home = Path.home()
    return f"~/{path.relative_to(home)}" if path.is_relative_to(home) else str(path)
