"""Implements `revoke` for sites, devices, servers and other certificates."""

from pathlib import Path
from typing import Annotated

import typer

from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.registry_options import Bridges, DeviceName, Force, site_registry
from tidegate_cli.commands.tls_options import with_ca_dir
from tidegate_wire.errors import ConfigError

_EFFECT = """Its connections are closed within seconds. Certificates issued for the name afterwards are valid.
The CA's folder remembers the revocation, and the cluster is synced with the folder."""

SITE_HELP = f"""\b
Examples:
  # Needs an installed gateway with the site plant-7:
  {{sudo}}tidegate site revoke plant-7

Revoke every certificate and token that was issued until now for a site. {_EFFECT}
"""

DEVICE_HELP = f"""\b
Examples:
  # Needs an installed gateway, and a certificate of plant-7/boiler:
  {{sudo}}tidegate device revoke plant-7/boiler

Revoke every certificate and token that was issued until now for a device. {_EFFECT}

For a device that logs in with a password, use `tidegate device remove`.
"""

SERVER_HELP = f"""\b
Examples:
  # Needs an installed gateway with a further server of that name:
  {{sudo}}tidegate server revoke core-2

Lock out a core node or a bridge whose token or key has leaked. {_EFFECT}

This moves no data. To take a server out of the gateway, use `tidegate server remove`, which also revokes it.
"""

CERTIFICATE_HELP = f"""\b
Examples:
  # Needs an installed gateway, and a certificate of dashboards:
  {{sudo}}tidegate pki revoke dashboards

Revoke every certificate that `tidegate pki issue` has made for a name. {_EFFECT}
"""

_Name = Annotated[str, typer.Argument(help="The name in its certificate.", show_default=False)]


@with_ca_dir
def revoke(name: _Name, *, force: Force = False, directory: Path, bridges: Bridges = None) -> None:
    """Revoke any name."""
    _revoke(name, directory, bridges, force=force)


@with_ca_dir
def revoke_device(name: DeviceName, *, force: Force = False, directory: Path, bridges: Bridges = None) -> None:
    """Revoke a device, and never its whole site."""
    _revoke(name, directory, bridges, force=force)


@with_ca_dir
def revoke_server(name: _Name, *, force: Force = False, directory: Path, bridges: Bridges = None) -> None:
    """Revoke a core node or a bridge."""
    folder = CaFolder(directory)
    if kind := "device" if "/" in name else "site" if folder.has_site(name) else "":
        raise ConfigError(f"{name} is a {kind}, and not a server", hint=f"tidegate {kind} revoke {name}")
    if not (force or folder.has_record_of(name)):
        raise ConfigError(
            f"the CA in {directory} has no record of {name}",
            hint="a server has a name such as core-2 or bridge-2; --force accepts any name",
        )
    _revoke(name, directory, bridges, force=force)


def _revoke(name: str, directory: Path, bridges: list[str] | None, *, force: bool) -> None:
    with site_registry(directory, bridges) as registry:
        registry.revoke(name, remove=False, force=force)
    say(f"{name} is revoked")
