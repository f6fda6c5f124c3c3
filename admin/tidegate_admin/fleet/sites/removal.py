"""Checks the steps of `tidegate site remove --delete-events`, before and after the site's events are deleted."""

from collections.abc import Iterable, Sequence
from pathlib import Path

from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.fleet.sites.events import partitions_of, with_side_streams
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_wire.errors import ConfigError, RefusedError


def cluster_of_site(core: str | None, login: LoginOptions, directory: Path, *, is_given: bool, needed_by: str) -> str:
    """Return `core` if the operator means that cluster. The current context counts only if this is its CA's folder.

    Raises:
        ConfigError: nothing names the cluster.
    """
    if core is None or not (is_given or login.context_name or (login.context and login.context.uses_ca(directory))):
        raise ConfigError(f"{needed_by} needs --core, and the certificate or login of an administrator")
    return core


async def streams_to_erase(admin: KafkaAdmin, streams: Sequence[str]) -> list[str]:
    """Return the streams with their side streams. Call this first, so that a wrong name changes nothing."""
    found = await with_side_streams(admin, streams)
    for stream in found:
        await partitions_of(admin, stream)
    return found


def check_erased(site: str, obstacles: Iterable[str]) -> None:
    """Raise `RefusedError` if the deletion met an obstacle in any stream."""
    if obstacle := next(filter(None, obstacles), ""):
        raise RefusedError(
            f"some events of {site} come after other sites' events in their partitions, and {obstacle}",
            hint="run this again when all nodes run this version; otherwise retention will delete those events",
        )
