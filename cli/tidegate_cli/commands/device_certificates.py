"""Implements `tidegate device enrol` and `tidegate device issue`, which give devices certificates."""

from pathlib import Path
from typing import Annotated

import typer

from tidegate_cli.commands.csv_options import Encoding
from tidegate_cli.commands.durations import (
    DAY_S,
    HOUR_S,
    YEAR_S,
    lifetime_option,
)
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.registry_options import DeviceName, TokenLifetime, site_registry
from tidegate_cli.commands.tls_options import with_ca_dir

ENROL_HELP = """\b
Examples:
  # Needs an installed gateway with the site plant-7:
  {sudo}tidegate device enrol plant-7/boiler
  {sudo}tidegate device enrol plant-7/boiler --expires 7d

Print a one-time command with which a device gets a certificate for its own key. Keep the command secret: anyone who has
it can use it. For devices that can't make a key, use `tidegate device issue`.
"""

ISSUE_HELP = """\b
Examples:
  # Needs an installed gateway, and its sites' devices in devices.csv:
  {sudo}tidegate device issue devices.csv
  {sudo}tidegate device issue devices.csv --expires 2y --renew

Issue a certificate and a key for each device in a CSV file with the columns `site` and `device`. Devices that already
have a certificate are skipped. A device's certificate gives access to its own site's edge only.
"""

_Lifetime = Annotated[float, lifetime_option("How long the certificates are valid.", s_min=DAY_S, s_max=100 * YEAR_S)]


@with_ca_dir
def enrol(name: DeviceName, *, expires_s: TokenLifetime = DAY_S, directory: Path) -> None:
    """Print the command with which a device enrols."""
    with site_registry(directory) as registry:
        typer.echo(registry.device_line(name, hours=expires_s / HOUR_S))


@with_ca_dir
def issue(
    file: Annotated[Path, typer.Argument(help="The CSV file that lists the devices.", show_default=False)],
    *,
    encoding: Encoding = "UTF-8",
    expires_s: _Lifetime = 10 * YEAR_S,
    renew: Annotated[bool, typer.Option("--renew", help="Also replace existing certificates.")] = False,
    directory: Path,
) -> None:
    """Issue certificates for a list of devices."""
    with site_registry(directory) as registry:
        issued = registry.issue_devices(file, days=expires_s / DAY_S, renew=renew, encoding=encoding)
    typer.echo("\n".join(map(str, issued)))
    say(f"{sum(issued.values())} of {len(issued)} are new; each .key is in the same folder as its certificate")
