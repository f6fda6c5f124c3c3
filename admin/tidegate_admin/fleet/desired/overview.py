"""Describes the declarations, and where each site stands, for `tidegate site desired`."""

from collections.abc import Sequence
from typing import NamedTuple

from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.fleet.desired.publishing import NO_STREAMS
from tidegate_admin.fleet.desired.store import DesiredStore
from tidegate_runtime.desired.declarations import (
    ALL_AT_ONCE,
    AccountRule,
    Declaration,
    DeclaredSettings,
    DeclaredVersion,
    time_of,
)
from tidegate_runtime.desired.progress import State
from tidegate_runtime.desired.records import Subject
from tidegate_wire.errors import RefusedError


class Declared(NamedTuple):
    """One declaration."""

    time_ms: int
    subject: str
    what: str
    scope: str


class Standing(NamedTuple):
    """One subject at one site."""

    site: str
    subject: str
    state: str
    reason: str


async def read_overview(admin: KafkaAdmin, sites: Sequence[str]) -> tuple[list[Declared], list[Standing]]:
    """Return the declarations, and all that is known of `sites` or else every difference. Raises `TidegateError`."""
    if not await (store := DesiredStore(admin)).load():
        raise RefusedError(NO_STREAMS, hint="upgrade the bridges, or run `tidegate acl add NAME --role fleet`")
    declared = [
        Declared(time_of(name), one.subject, _what(one), scope)
        for name, one in sorted(store.state.declarations.items())
        if (scope := str(store.state.scope_of(one)))
    ]
    standings = [
        Standing(
            site, subject, track.step or track.state if track.state is State.WORKING else track.state, track.reason
        )
        for site, progress in sorted(store.progress.sites.items())
        for subject in Subject
        if (track := progress.of(subject)) and (site in sites if sites else track.state is not State.IN_SYNC)
    ]
    return declared, standings


def _what(declaration: Declaration) -> str:
    at_once = declaration.waves.at_once if declaration.waves else ALL_AT_ONCE
    waves = "" if at_once == ALL_AT_ONCE else f", {at_once} at a time"
    if isinstance(declaration, DeclaredSettings):
        return f"version {declaration.revision}{waves}"
    if isinstance(declaration, DeclaredVersion):
        return f"{declaration.version}{waves}" if declaration.version else "no upgrade"
    assert isinstance(declaration, AccountRule)
    return f"{declaration.action} {declaration.name}"
