"""Gives the cluster the labels, accounts and declarations of the CA's folder, after a change or a restore."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.fleet.desired.folder_records import folder_records
from tidegate_admin.fleet.desired.store import DesiredStore
from tidegate_admin.notices import Notice
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.trust.contexts.lookup import find_cluster
from tidegate_runtime.desired.records import ACCOUNT_PAGES_STREAM, DESIRED_STREAM
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError

NO_STREAMS: Final = f"no bridge has created {DESIRED_STREAM}, or this login may not use it"
_STREAMS_WAIT_S: Final = 10.0
"""A bridge that has just started creates the streams within this time."""


def publish_folder(
    directory: Path, core: str | None = None, login: LoginOptions | None = None, *, everything: bool = False
) -> list[Notice]:
    """Write what the cluster lacks, or return a warning. Without `core`, the cluster is that of the folder's context.

    `everything` also compares the accounts of sites whose labels have not changed.
    """
    try:
        inventory = Inventory(directory)
        has_declared = inventory.has_desired_state()
        if not (has_declared or CaFolder(directory).labels.exists()):
            return []
        address, login, _ = find_cluster(core, login or LoginOptions({}))
        if address is None or not (core or (login.context and login.context.uses_ca(directory))):
            if not has_declared:  # a folder that has only labels may be used without any cluster
                return []
            raise ConfigError("no context names its cluster")
        with ThreadPoolExecutor(1) as thread:  # the caller may be in an event loop
            thread.submit(asyncio.run, _publish(inventory, address, login.resolve(), everything=everything)).result()
    except (TidegateError, OSError) as error:
        text = f"sites don't get the changes in {directory} yet: {error}"
        return [Notice("warning", f"{text}; deliver them later with `tidegate site desired --publish`")]
    return []


async def _publish(inventory: Inventory, core: str, login: Login, *, everything: bool) -> None:
    async with KafkaAdmin(core, login=login) as admin:
        store, deadline_s = DesiredStore(admin), time.monotonic() + (_STREAMS_WAIT_S if everything else 0)
        while not await store.load():
            if time.monotonic() >= deadline_s:
                raise RefusedError(NO_STREAMS)
            await asyncio.sleep(0.5)
        with inventory.locked():
            await store.read_on()
            compare = inventory.sites_with_accounts() if everything else ()
            records = folder_records(inventory, store.state, time.time_ns() // 1_000_000, compare=compare)
            await store.write(ACCOUNT_PAGES_STREAM, records.pages)
            await store.write(DESIRED_STREAM, records.desired)
