"""Implements `tidegate pki rotate`, which replaces a gateway's certificate authority (CA)."""

import json
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import Annotated, Final

import typer

from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_cli.commands.confirmation import Yes, confirm
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.machine import Root
from tidegate_cli.commands.notices import show_notices
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import with_ca_dir
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.install.server.layout import ServerLayout
lazy from tidegate_admin.trust.server.rotation import Report, Rotation

HELP = """\b
Examples:
  # Needs an installed gateway:
  {sudo}tidegate pki rotate
  {sudo}tidegate pki rotate --status
  {sudo}tidegate pki rotate --stolen
  # Needs a rotation that has begun:
  {sudo}tidegate pki rotate --cross-sign
  {sudo}tidegate pki rotate --retire
  {sudo}tidegate pki rotate --abandon

Add a new CA and site CA beside the old ones, and list who still depends on the old CA. Nodes, bridges and sites follow
by themselves. Both CAs are trusted until you confirm --retire. Run it on the first server, whose services it restarts.
You can interrupt and repeat it at any point. If the new CA's key is lost, --abandon lets you begin again.
"""

_REMEDIES: Final = {
    "node": "offline, too old, or without the setting `join`; start or upgrade it",
    "bridge": "offline, too old, or without the setting `join`; start or upgrade it",
    "site": "offline or too old; it follows once it is online with this version, also after the retirement",
    "device": "it has to call EST's cacerts and simplereenroll before the retirement, or needs a new token afterwards",
    "devices of": "the edge has no cross-signed certificate yet; it fetches one within a day, or when it restarts",
    "listed device": "run `tidegate device issue FILE --renew`, and install the new files",
    "reader": "can't be checked; replace its files with those in {handout}",
    "operator": "can't be checked; on other machines, import `tidegate context export` again",
    "certificate": "can't be checked; copy its new certificate and the CA's from {directory}",
}
_STOLEN_COSTS: Final = (
    "This replaces the CA, the site CA and every key in the CA's folder at once. It has these costs:",
    "- Events are delayed until the services have restarted and the sites have followed. None is lost.",
    "- Readers, sinks on other machines and other operators are locked out until they have new files.",
    "- Devices with certificates need new tokens or files, and devices that verify their edge need the new site CA.",
    "- Unused tokens become invalid. A site of an earlier version is locked out until it is upgraded.",
    "- A site that the thief reaches first can be made to trust the thief's CA. It then needs a new token.",
    "- What the thief has already done stays. Check `tidegate site list`, `acl list` and `user list` afterwards.",
)
_ABANDON_COSTS: Final = (
    "This gives up the new CA, deletes its key if that is still here, and restarts this server's bridge and sinks.",
    "Nobody is locked out, because that CA stays trusted until you retire the old CA in another rotation.",
    "Sites and servers that run version 0.3.0 have to be upgraded before that retirement.",
)
_CROSS_SIGN_COSTS: Final = (
    "Edges get certificates that devices can verify with the old site CA, or with {folder.device_anchor}.",
    "That file also works after the retirement, so give it to each device that holds only one CA.",
    "This locks out clients with mbedTLS (ESP32) or Go (Telegraf) whose CA file was made by version 0.3.0 or earlier.",
    "For those, first run `tidegate pki rotate` without options, and give them {folder.old_device_anchor}.",
)
_NAMES_SHOWN_MAX: Final = 20


@with_ca_dir
def rotate(
    *,
    directory: Path,
    status: Annotated[bool, typer.Option("--status", help="Only show who depends on the old CA.")] = False,
    retire: Annotated[bool, typer.Option("--retire", help="Stop trusting the old CA, after confirmation.")] = False,
    abandon: Annotated[bool, typer.Option("--abandon", help="Give up the new CA, after confirmation.")] = False,
    stolen: Annotated[bool, typer.Option("--stolen", help="Replace and retire the CA at once.")] = False,
    cross_sign: Annotated[
        bool, typer.Option("--cross-sign", help="Let devices that hold one CA switch early, after confirmation.")
    ] = False,
    yes: Yes = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object, with every name.")] = False,
    root: Root = Path("/"),
) -> None:
    """Replace the CA."""
    if status + retire + abandon + stolen + cross_sign > 1:
        raise ConfigError(
            "--cross-sign, --status, --retire, --abandon and --stolen exclude each other", hint="give one of them"
        )
    rotation = Rotation(directory, ServerLayout(root.absolute()), on_instruction=say)
    try:
        if stolen:
            confirm(_STOLEN_COSTS, "Replace the CA now?", yes=yes)
            rotation.retire(is_stolen=True)
        elif abandon:
            rotation.check_can_abandon()
            confirm(_ABANDON_COSTS, "Abandon the rotation?", yes=yes)
            rotation.abandon()
            say("The rotation is abandoned. Begin another with `tidegate pki rotate`.")
        elif cross_sign and rotation.state == "retiring":
            hint = "finish the rotation with `tidegate pki rotate --retire`"
            raise ConfigError("the old CA is retired already, so it can't sign the new one", hint=hint)
        elif retire or (rotation.state == "retiring" and not status):
            _retire(rotation, directory, yes=yes)
        elif not status:
            if cross_sign:
                costs = [line.format(folder=CaFolder(directory)) for line in _CROSS_SIGN_COSTS]
                confirm(costs, "Cross-sign the new site CA?", yes=yes)
            _print(rotation.introduce(cross_sign=cross_sign), directory, as_json=as_json)
            say(f"The new CA's key is in {CaFolder(directory).next_ca}.")
            say("Back up that file now. Without it, you have to abandon this rotation and begin again.")
            return
        if not status and not abandon:
            say("The old CA is retired.")
            say(f"{CaFolder(directory).ca.key} is a new key, so replace the copies that you keep elsewhere.")
            say(f"The files for readers are in {CaFolder(directory).handout}.")
        _print(rotation.report(), directory, as_json=as_json)
    finally:
        show_notices(rotation.notices)


def _retire(rotation: Rotation, directory: Path, *, yes: bool) -> None:
    if rotation.has_retired:
        return
    if rotation.state == "none":
        raise ConfigError("there is no new CA yet, so nothing was retired", hint="run `tidegate pki rotate` first")
    if rotation.state == "overlap":
        lines = list(_dependents(rotation.report(), directory))
        show_notices(rotation.notices)
        rotation.notices.clear()
        lines.append("Retiring restarts this server's services, and rejects the old CA's certificates and tokens.")
        confirm(lines, "Retire the old CA?", yes=yes)
    rotation.retire()


def _print(report: Report, directory: Path, *, as_json: bool) -> None:
    if as_json:
        fields = {"state": report.state, "ca": report.ca.name, "ca_expires": report.ca.ends.isoformat()}
        typer.echo(json.dumps(fields | {"dependents": [one._asdict() for one in report.dependents]}))
    elif report.state == "overlap":
        typer.echo(f"The old and the new CA are both trusted. The old one expires on {report.ca.ends:%Y-%m-%d}.")
        for line in _dependents(report, directory):
            typer.echo(printable(line))
        typer.echo("Check again with `tidegate pki rotate --status`. Finish with `tidegate pki rotate --retire`.")
    elif report.state == "retiring":
        typer.echo("The retirement of the old CA was interrupted. Finish it with `tidegate pki rotate --retire`.")
    else:
        typer.echo(f"No rotation is under way. The CA expires on {report.ca.ends:%Y-%m-%d}.")


def _dependents(report: Report, directory: Path) -> Iterator[str]:
    if not {one.kind for one in report.dependents} & {"node", "bridge", "site", "device"}:
        yield "Every node, bridge, site and enrolled device has followed."
    if report.dependents:
        yield "These may still depend on the old CA:"
    for kind, group in groupby(report.dependents, key=lambda one: one.kind):
        names = [one.name for one in group]
        more = len(names) - _NAMES_SHOWN_MAX
        shown = ", ".join(names[:_NAMES_SHOWN_MAX])
        if more > 0:
            shown += f" and {more:,} more (see --json)"
        yield f"  {kind} {shown}: {_REMEDIES[kind].format(directory=directory, handout=CaFolder(directory).handout)}"
