"""The commands of `tidegate alarms` that mute sites and sensors, and retire sensors."""

import asyncio
import inspect
import json
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Annotated, Final, cast

import typer

from tidegate_admin.components import Component
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.notices import show_notices
lazy from tidegate_admin.settings.component_call import ComponentCall
lazy from tidegate_alarms.cluster import wall_ms
lazy from tidegate_alarms.control import NOT_RUNNING, Control, open_control
lazy from tidegate_alarms.mutes import Target
lazy from tidegate_alarms.settings import AlarmSettings
lazy from tidegate_alarms.wording import local_time, printable
lazy from tidegate_cli.commands.component_command import make_function

MUTE_HELP: Final = """\b
Examples:
  # Needs the alarm service, and the sensor freezers/3 at the site shop-7:
  tidegate alarms mute shop-7 --until 2h
  tidegate alarms mute shop-7 freezers/3 --until 18:00 --reason "being cleaned"

Send no notifications about a site, or one of its sensors, until a given time. Alarms are still recorded, and those that
are open at the end are sent then. To change the end, run the command again.
"""

UNMUTE_HELP: Final = """\b
Examples:
  # Needs a mute of the sensor freezers/3 at the site shop-7:
  tidegate alarms unmute shop-7 freezers/3
  tidegate alarms unmute shop-7

End a sensor's mute now, or all mutes at a site. The alarms that are still open are sent.
"""

MUTES_HELP: Final = """\b
Examples:
  tidegate alarms mutes
  tidegate alarms mutes --json

Print the mutes that have not ended, and the sensors that were retired within the last year.
"""

RETIRE_HELP: Final = """\b
Examples:
  # Needs the alarm service, and the sensor freezers/3 at the site shop-7:
  tidegate alarms retire shop-7 freezers/3

Stop watching a sensor that is gone, and close its alarms. If it sends a usable value later, it is watched again.
"""

_SENSOR: Final = typer.Argument(metavar="SENSOR", help="The sensor as its alarms name it, or its topic or its device.")

Site = Annotated[str, typer.Argument(metavar="SITE", help="The site's name.")]
Sensor = Annotated[str, _SENSOR]
AnySensor = Annotated[str | None, typer.Argument(metavar="SENSOR", help=f"{_SENSOR.help} Unset: the whole site.")]
Until = Annotated[
    str,
    typer.Option(metavar="TIME", help="A duration such as 2h, or a time of day or a date in the service's time_zone."),
]
Reason = Annotated[str, typer.Option(metavar="TEXT", help="A note that `tidegate alarms mutes` shows.")]
Force = Annotated[bool, typer.Option("--force", help="Accept a site or sensor that the service does not know yet.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object for each mute and each retirement.")]


async def _mute(
    control: Control, *, site: Site, sensor: AnySensor = None, until: Until, reason: Reason = "", force: Force = False
) -> None:
    typer.echo(await control.mute(site, sensor, until, reason, force=force))


async def _unmute(control: Control, *, site: Site, sensor: AnySensor = None) -> None:
    ended, still_muted = await control.unmute(site, sensor)
    typer.echo("\n".join(ended))
    if still_muted:
        say(still_muted)


async def _retire(control: Control, *, site: Site, sensor: Sensor, reason: Reason = "", force: Force = False) -> None:
    typer.echo(await control.retire(site, sensor, reason, force=force))


async def _list(control: Control, *, as_json: AsJson = False) -> None:
    rows: list[tuple[str, Target, str, int]] = [
        *(("mute", one, "is muted until", one.until_ms) for one in control.table.lasting(wall_ms()).values()),
        *(("retirement", one, "was retired at", one.time_ms) for one in control.table.retirements.values()),
    ]
    for kind, entry, verb, time_ms in rows:
        line = f"{entry.name} {verb} {local_time(time_ms, control.zone)}{entry.reason and f' ({entry.reason})'}."
        typer.echo(json.dumps({"kind": kind, **dict(entry)}) if as_json else printable(line))
    if not rows:
        say("Nothing is muted or retired.")


def make_command(act: Callable[..., Awaitable[None]], help_text: str, component: Component) -> Callable[..., None]:
    """Build a command with the service's settings, and the keyword parameters of `act`."""

    async def run(settings: AlarmSettings, options: dict[str, object]) -> None:
        async with open_control(settings) as control:
            await act(control, **options)
        if not control.is_running:
            say(f"warning: {NOT_RUNNING}")

    def command(call: ComponentCall, **options: object) -> None:
        gathered = call.gather()
        show_notices(gathered.notices)
        asyncio.run(run(cast("AlarmSettings", gathered.valid()), options))

    _, *own = inspect.signature(act, eval_str=True, locals={"Control": Control}).parameters.values()
    return make_function(component, command, help_text=help_text, own={f"--{one.name}": one for one in own})


COMMANDS: Final = (
    ("mute", "Send nothing about a site or a sensor until a given time.", partial(make_command, _mute, MUTE_HELP)),
    ("unmute", "End a mute now.", partial(make_command, _unmute, UNMUTE_HELP)),
    ("mutes", "Print the mutes and the retired sensors.", partial(make_command, _list, MUTES_HELP)),
    ("retire", "Stop watching a sensor that is gone.", partial(make_command, _retire, RETIRE_HELP)),
)
