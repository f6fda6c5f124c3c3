"""What can be typed or pasted once it all runs. Each of these lines is run as it stands by the project's tests."""

from __future__ import annotations

import shlex
import shutil
import sys
from pathlib import Path

from tidegate_cli.dev.options import default_data_dir
from tidegate_cli.dev.state import Ports
from tidegate_cli.local.topology import STREAM


def kcat_line(ports: Ports) -> str:
    """Reads the newest event and those that come, with any Kafka client's means."""
    return f"kcat -b 127.0.0.1:{ports.kafka[0]} -t {STREAM} -C -u -q -o -1 -f '%k  %s\\n'"


def mosquitto_line(ports: Ports) -> str:
    """Publishes an event as a device would."""
    return f"mosquitto_pub -p {ports.mqtt} -q 1 -i boiler -t sensors/boiler -m '{{\"celsius\": 71.3}}'"


def python_program(ports: Ports) -> str:
    """Five lines; the empty one is for the prompt of an interactive Python."""
    return f"""\
import asyncio; from tidegate import Consumer
async def main():
    async with Consumer("{STREAM}", core="127.0.0.1:{ports.kafka[0]}", start="latest") as it:
        async for event in it: print(event.device, event.topic, event.payload)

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
