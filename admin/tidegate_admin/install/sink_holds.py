"""Releases the events that retention keeps for an installed sink, when the sink is uninstalled or replaced."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from shlex import quote
from typing import Any, Final, NamedTuple

from tidegate.kafka_admin import KafkaAdmin
from tidegate.sink_report import SinkReport
from tidegate_admin.cluster import sink_groups
from tidegate_admin.components import COMPONENTS
from tidegate_admin.install.installation import Installation
from tidegate_admin.notices import Notice
from tidegate_admin.settings.reader_settings import ALL_STREAMS
from tidegate_admin.trust.contexts import store
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.errors import TidegateError

TIMEOUT_S: Final = 10.0


class _Sink(NamedTuple):
    group: str
    settings: Any


def _installed(service: Installation) -> _Sink | None:
    """Return None for another component, and for settings with which the sink could not have run."""
    component = next(one for one in COMPONENTS if one.name == service.component)
    if component.is_sink and service.config.exists() and not service.is_image:
        with suppress(TidegateError, OSError, ImportError):
            settings: Any = service.settings()
            target = import_module(f"{component.package}.service").make_target(settings)
            return _Sink(settings.group_for(service.words[1], target.identity), settings)
    return None


def release_uninstalled(service: Installation) -> list[Notice]:
    """Release what a stopped sink holds. Return a warning if that fails."""
    return _release(sink, None, service) if (sink := _installed(service)) else []


@contextmanager
def releasing_replaced(service: Installation) -> Iterator[list[Notice]]:
    """Hand the hold over if the block gives a sink another group, and restarts it. A warning is added to the list."""
    before, notices = _installed(service), list[Notice]()
    yield notices
    if before and (after := _installed(service)) and after.group != before.group:
        notices += _release(before, after, service)


def _release(sink: _Sink, successor: _Sink | None, service: Installation) -> list[Notice]:
    async def release() -> bool:
        core = ",".join(sink.settings.core)
        async with asyncio.timeout(TIMEOUT_S), KafkaAdmin(core, login=_login(core, sink)) as admin:
            if successor and successor.settings.core == sink.settings.core:
                await _hold_first(admin, sink, successor, service)
            return await sink_groups.release_unless_running(admin, sink.group)

    try:
        reason = "" if asyncio.run(release()) else "another process still works in it"
    except (TidegateError, TimeoutError) as error:
        reason = str(error) or "the core does not answer"
    text = (
        f"the streams may still keep their events for the sink's earlier group ({reason}); "
        f"to release them, run `tidegate group delete {quote(sink.group)}`"
    )
    return [Notice("warning", text)] if reason else []


async def _hold_first(admin: KafkaAdmin, sink: _Sink, successor: _Sink, service: Installation) -> None:
    """The new sink may not have reported yet. Without this, retention could delete the backlog in between."""
    before = sink_groups.newest_report(await sink_groups.read_commits(admin, sink.group))
    if before is None or before.is_released or await sink_groups.is_running(admin, successor.group):
        return
    named = tuple(name for name in successor.settings.stream if name != ALL_STREAMS)
    report = SinkReport(
        sink=service.words[1],
        time_ms=time.time_ns() // 1_000_000,
        service_name=service.instance,
        holds=True,
        streams=named or before.streams,
        all_streams=ALL_STREAMS in successor.settings.stream,
        readable=before.readable if successor.settings.login().name() == sink.settings.login().name() else (),
    )
    await sink_groups.hold(admin, successor.group, report)


def _login(core: str, sink: _Sink) -> Login:
    """Prefer the operator's login, which can also release a group that Apache Kafka has forgotten."""
    if (context := store.find()) and all(map(context.covers, core.split(","))):
        with suppress(TidegateError):
            return LoginOptions(context.completed({})).resolve()
    login: Login = sink.settings.login()
    return login
