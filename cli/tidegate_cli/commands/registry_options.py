"""Defines what the commands share that make tokens or revoke names with the CA's folder."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

from tidegate_cli.commands.durations import (
    YEAR_S,
    lifetime_option,
)
from tidegate_cli.commands.notices import show_notices
lazy from tidegate_admin.fleet.sites.registry import SiteRegistry


def _device_name(name: str) -> str:
    if "/" not in name:
        raise typer.BadParameter(f"{name!r} names no device; an example is plant-7/boiler")
    return name


DeviceName = Annotated[
    str, typer.Argument(metavar="SITE/DEVICE", help="The device.", parser=_device_name, show_default=False)
]
TokenLifetime = Annotated[float, lifetime_option("How long the token is valid.", s_max=YEAR_S)]
Force = Annotated[bool, typer.Option("--force", help="Accept a name that the CA's folder does not know.")]
Bridges = Annotated[
    list[str] | None,
    typer.Option("--bridge", metavar="HOST:PORT", help="Ask this join_listen, not the known ones; may be repeated."),
]


@contextmanager
def site_registry(directory: Path, bridges: list[str] | None = None) -> Iterator[SiteRegistry]:
    """Open the CA's folder, and print the registry's notices at the end."""
    registry = SiteRegistry(directory, bridges=bridges or ())
    try:
        yield registry
    finally:
        show_notices(registry.notices)
