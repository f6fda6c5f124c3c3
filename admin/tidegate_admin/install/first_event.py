"""Stores the first event of a new site whose devices need a password, which `edge join` does not have."""

import asyncio
import json
import time
from typing import Final, cast

from tidegate_admin.install.edge import give_to_service
from tidegate_admin.install.installation import Installation
from tidegate_admin.observe.doctor.running import FIRST_EVENT_TOPIC, forwards_everything
from tidegate_edge.configuration.accounts import StoredAccounts
from tidegate_edge.devices.open_listeners import OpenListeners
from tidegate_edge.devices.router import Route, Router
from tidegate_edge.event_log.event import Event
from tidegate_edge.event_log.log import EventLog
from tidegate_edge.event_log.opening import FILE_NAME, prepare_directory
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.enrolment.tokens import REPLACES, SiteToken
from tidegate_runtime.tasks import supervised

_DEVICE: Final = "tidegate-doctor-join"
_APPEND_S_MAX: Final = 10.0
"""On a full disk, the log would wait for room."""


def store_first_event(installation: Installation, token: str) -> bool:
    """Begin such a site's event log with the event, before its edge starts. Return whether the event was stored."""
    settings = cast("EdgeSettings", installation.settings())
    folder = settings.data_dir
    is_new = REPLACES not in SiteToken.parse(token).statement.nonce and not (folder / FILE_NAME).exists()
    if not (is_new and forwards_everything(dict(settings)) and _needs_login(settings)):
        return False
    prepare_directory(folder)
    before = set(folder.iterdir())
    try:
        asyncio.run(_append(settings))
    except TimeoutError:
        return False
    finally:
        give_to_service(folder, set(folder.iterdir()) - before)
    return True


def _needs_login(settings: EdgeSettings) -> bool:
    has_passwords = StoredAccounts.read(settings.data_dir).access.requires_login
    closed = OpenListeners(settings, has_central_passwords=has_passwords).closed
    return has_passwords or settings.all_listeners["listen"] in closed


@supervised()
async def _append(settings: EdgeSettings) -> None:
    router = Router([Route(stream=one.name, filters=one.topics) for one in settings.streams], settings.default_stream)
    stream, now_ms = router.stream_of(FIRST_EVENT_TOPIC) or settings.default_stream, time.time_ns() // 1_000_000
    payload = json.dumps({"edge": settings.id}).encode()
    log = await EventLog.open(settings.data_dir, edge=settings.id, streams=[stream], limits=settings.log_limits)
    try:
        async with asyncio.timeout(_APPEND_S_MAX):
            await log.append([Event(stream, _DEVICE, FIRST_EVENT_TOPIC, now_ms, now_ms, payload, 0, None)])
    finally:
        await log.close()
