"""Sets up the alarm service of `tidegate dev`, with rules for the simulated plant."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final

from tidegate_devtools.dev.data_dir import DataDir
from tidegate_devtools.dev.placement import Placement
from tidegate_devtools.local.processes import TIDEGATE, Process

RULES: Final = """\
# The alarm rules of `tidegate dev`; see `tidegate manual data/alarms`. To apply a change, restart `tidegate dev`.

# An outage such as `tidegate dev cut-uplink 90` becomes an alarm too.
status_after = "30s"

[[alarm]]
name = "boiler too hot"
topic = "sensors/+/temperature"
field = "value"
above = 80
for = "5s"
hysteresis = 2

# [[notify]]
# url = "http://127.0.0.1:8080/alarms"
"""
"""The first simulated boiler starts above this limit, and all boilers cross it every few minutes."""


def alarm_process(placement: Placement, data_dir: DataDir) -> Process | None:
    """Return the service's process, and write the rules unless the file exists.

    Return None without the extra `alarms`, and for an external core. There, the process could take over from the
    cluster's real alarm service.
    """
    if placement.is_external or find_spec("apprise") is None:
        return None
    if not data_dir.alarm_rules.exists():
        data_dir.alarm_rules.write_text(RULES, encoding="utf-8")
    command = [*TIDEGATE, "alarms", "--config", str(data_dir.alarm_rules), "--core", placement.core.addresses]
    return Process(command, data_dir.logs / "alarms.log")
