"""Sets up the alarm service of `tidegate dev`, with the user's rules or one for the simulated plant."""

import os
import tomllib
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import tomlkit

from tidegate_admin.components import ComponentName
from tidegate_admin.settings.loading import read_toml
from tidegate_devtools.dev.component_settings import checked_settings
from tidegate_devtools.dev.data_dir import DataDir
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_devtools.local.processes import TIDEGATE, Process
from tidegate_runtime.files import replace_file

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

# Without a destination of your own, `tidegate dev` prints the alarms.
# [[notify]]
# url = "http://127.0.0.1:8080/alarms"
"""
"""The first simulated boiler starts above this limit, and all boilers cross it every few minutes."""


DESTINATION: Final = "the output of tidegate dev"


def read_rules(file: Path) -> dict[str, Any]:
    """Check the alarm service's settings file, and return its content.

    Raises:
        ConfigError: the file is wrong, or the extra `alarms` is not installed.
    """
    checked_settings(ComponentName.ALARMS, file, core="127.0.0.1:1")  # the core's address is not chosen yet
    return dict(read_toml(file).values)


def usual_rules(data_dir: DataDir, *, has_devices: bool) -> dict[str, Any] | None:
    """Return the content of the data directory's rules, which are written first unless the file exists.

    Return None without the extra `alarms`.

    Raises:
        ConfigError: the user has edited the file, and it is wrong.
    """
    if find_spec("apprise") is None:
        return None
    if not data_dir.alarm_rules.exists():
        data_dir.alarm_rules.write_text(RULES, encoding="utf-8")
    rules: dict[str, Any] = dict(read_toml(data_dir.alarm_rules).values)
    if rules != tomllib.loads(RULES):
        return read_rules(data_dir.alarm_rules)
    return rules if has_devices else rules | {"alarm": []}  # the service would report that no boiler exists


def alarm_process(rules: dict[str, Any], inbox_url: str, core: CoreAccess, data_dir: DataDir) -> Process:
    """Return the service's process. If the rules have no destination, the alarms go to `inbox_url`."""
    settings = rules | {"notify": rules.get("notify") or [{"url": inbox_url, "name": DESTINATION}]}
    replace_file(data_dir.alarm_settings, tomlkit.dumps(settings).encode(), mode=0o600)
    command = [*TIDEGATE, "alarms", "--config", str(data_dir.alarm_settings), *core.words()]
    unproxied = ",".join(filter(None, [os.environ.get("no_proxy") or os.environ.get("NO_PROXY"), "127.0.0.1"]))
    return Process(command, data_dir.logs / "alarms.log", {} if rules.get("notify") else {"no_proxy": unproxied})
