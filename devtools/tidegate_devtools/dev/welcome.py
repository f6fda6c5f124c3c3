"""Prints the welcome of `tidegate dev`: the addresses, and commands to try."""

import json
import shlex
import shutil
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from rich.text import Text

from tidegate_admin.trust.contexts.running_dev import default_data_dir
from tidegate_devtools.dev.plan import Plan
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_devtools.local.narrator import WATER
from tidegate_runtime.address import Address


def read_line(core: CoreAccess, stream: str) -> str:
    """Return a command that prints new events. kcat can't read every form of login, so a login needs `tail`."""
    if core.options:
        return command(shlex.join(["tail", stream, *core.words()]))
    return f"kcat -b {shlex.quote(core.addresses)} -t {stream} -C -u -q -o -1 -f '%k  %s\\n'"


def mosquitto_line(listen: Address) -> str:
    """Return a mosquitto_pub command that publishes an event as a device would."""
    host = "" if listen.host in ("127.0.0.1", "0.0.0.0", "::") else f" -h {shlex.quote(listen.host)}"  # binds nothing
    return f"mosquitto_pub{host} -p {listen.port} -q 1 -i boiler -t sensors/boiler -m '{{\"celsius\": 71.3}}'"


def python_program(addresses: str, stream: str, login_settings: Mapping[str, str]) -> str:
    """Return a consumer of five lines. Its empty line ends the function in an interactive Python."""
    login = f", login=Login.from_settings({dict(login_settings)!r})" if login_settings else ""
    return f"""\
import asyncio; from tidegate import Consumer{", Login" if login else ""}
async def main():
    async with Consumer("{stream}", core="{addresses}", start="latest"{login}) as it:
        async for e in it: print(e.device_id, e.topic, e.payload)

asyncio.run(main())"""


def command(words: str) -> str:
    """`tidegate WORDS` as it has to be typed in this folder."""
    program = "tidegate" if shutil.which("tidegate") else str(Path(python_name()).parent / "tidegate")
    return f"{shlex.quote(program)} {words}"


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

    plan: Plan
    devices: int
    rate_hz: float
    seconds: float
    """The time from start to readiness."""
    resumed_events: int
    """The events that the edge had stored before this run. It is 0 for a new environment."""
    via_broker: bool = False
    opens_monitor: bool = False
    alarm_rules: Path | None = None
    """None if the alarm service does not run."""
    login_settings: Mapping[str, str] = field(default_factory=dict)
    """The login to the core, for `Login.from_settings`."""

    def to_json(self) -> str:
        """The endpoints as one JSON object."""
        return json.dumps(self.plan.endpoints() | {"ready_after_s": round(self.seconds, 2)})

    def rows(self) -> list[tuple[str, str, str]]:
        """Return each endpoint's name, address and description."""
        names, core = self.plan.placement.names, self._core
        rest = ", ".join(f"core-{number} at :{port}" for number, port in enumerate(self.plan.ports.kafka[1:], start=2))
        uplink = "the broker (amqtt)" if self.via_broker else "the bridge"
        rate = f"{self.devices * self.rate_hz:,g} events/s"
        who = f"{self.devices} devices, {rate}" if self.devices else "no devices: publish yourself"
        return [
            *(("MQTT", site.url, f"the site {site.name}") for site in self.plan.sites),
            ("uplink", f"mqtt://127.0.0.1:{self.plan.ports.uplink}", f"{uplink}, for edges of your own"),
            ("Kafka", core.addresses, "your cluster" if self.plan.placement.is_external else f"core-1; {rest}"),
            ("stream", names.stream, who),
            ("data", _home(self.plan.data_dir.path), self._age()),
            *([("alarms", _home(self.alarm_rules), "the rules; monitor key a")] if self.alarm_rules else []),
        ]

    def tries(self) -> list[tuple[str, str]]:
        """Return the things to try, each with the lines to paste."""
        core, stream, postgres = self._core, self.plan.placement.names.stream, self.plan.postgres
        return [
            ("read", read_line(core, stream)),
            ("publish", mosquitto_line(self.plan.sites[0].listen)),
            (f"read from Python ({python_name()})", python_program(core.addresses, stream, self.login_settings)),
            *([("query in SQL, such as: TABLE readings_current;", postgres.psql)] if postgres else []),
        ]

    def faults(self) -> list[tuple[str, str]]:
        """Return the commands that inject a failure, each with what it shows."""
        kill_leader = dev_command("kill-leader", self.plan.data_dir.path), "kill a leader; another takes over"
        kill_broker = dev_command("kill-broker", self.plan.data_dir.path), "kill the broker; nothing is lost"
        return [
            *([] if self.plan.placement.is_external else [kill_leader]),
            *([kill_broker] if self.via_broker else []),
            (dev_command("cut-uplink 10", self.plan.data_dir.path), "simulate an outage of one site"),
            (command(shlex.join(["tui", *self._core.words()])), "open the monitor"),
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
        if self.plan.placement.is_external:
            text.append("  kill-leader is not offered, because tidegate dev did not start this cluster.\n", "dim")
        key = "The key q in the monitor" if self.opens_monitor else "Ctrl+C"
        text.append(f"\n{key} stops everything and keeps the data.", "dim")
        return text

    @property
    def _core(self) -> CoreAccess:
        """The core as the commands name it. Of the environment's own nodes, the first is enough."""
        return (
            self.plan.placement.core
            if self.plan.placement.is_external
            else CoreAccess(f"127.0.0.1:{self.plan.ports.kafka[0]}")
        )

    def _age(self) -> str:
        return f"resumed, {self.resumed_events:,} events so far" if self.resumed_events else "new; kept after you stop"


def _home(path: Path) -> str:
    home = Path.home()
    return f"~/{path.relative_to(home)}" if path.is_relative_to(home) else str(path)
