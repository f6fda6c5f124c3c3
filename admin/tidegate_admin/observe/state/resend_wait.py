"""Waits while the sites resend what a restore of the core has lost."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tidegate.errors import TidegateError, UnreachableError
from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.observe.state.model import RepairView, Snapshot, Source
from tidegate_admin.observe.state.once import take_snapshot
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.uplink.receipts import Check

LOOK_INTERVAL_S: Final = 1.0
_LAST_LOOK_S: Final = 30.0
"""How long a look at the cluster may go on after the time is up."""


async def wait_for_resends(
    core: str,
    login: Login | None,
    wait_s: float,
    on_progress: Callable[[RepairView], None],
    *,
    ca_dir: Path | None = None,
) -> RepairView | None:
    """Return the repair once nothing more comes back by itself, or as it is after `wait_s`.

    None means that the cluster reports no restore and no loss. Revoked sites are not waited for.

    Raises:
        TidegateError: the state of the sites could not be read in that time.
    """
    deadline_s = time.monotonic() + wait_s
    last: Snapshot | None = None
    failure: TidegateError = UnreachableError(f"the core at {core} has not answered in time")
    async with KafkaAdmin(core, login=login) as admin:
        while True:
            try:
                async with asyncio.timeout(max(0.0, deadline_s - time.monotonic()) + _LAST_LOOK_S):
                    last = _readable(await take_snapshot(admin, core=core, login=login, ca_dir=ca_dir))
            except TimeoutError:
                break
            except TidegateError as error:
                failure = error
            else:
                if has_ended(last):
                    break
                if last.repair is not None:
                    on_progress(last.repair)
            if time.monotonic() >= deadline_s:
                break
            await asyncio.sleep(LOOK_INTERVAL_S)
    if last is None:
        raise failure
    return last.repair


def _readable(snapshot: Snapshot) -> Snapshot:
    for source in (Source.STREAMS, Source.EDGES, Source.BRIDGES, Source.LOSSES):
        if error := snapshot.freshness[source].error:
            raise UnreachableError(f"the state of {source.value} is not known: {error}")
    return snapshot


def has_ended(snapshot: Snapshot) -> bool:
    """Whether every site has checked its receipts and resent what it will, and its loss records have arrived."""
    if (repair := snapshot.repair) is None:
        return not snapshot.edges and not snapshot.unreported_sites
    described = {(one.edge, one.stream) for one in repair.missing}
    return not (
        repair.unheard
        or repair.waiting
        or any(Check.PENDING in edge.checks.values() for edge in snapshot.edges)
        or any((one.lost or one.withheld) and (name, one.stream) not in described for name, one in repair.resends)
    )
