"""The agent: MQTT endpoint, event log and uplink of one edge, wired together."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import structlog

from tidegate_edge.access import DeviceAccess
from tidegate_edge.devices import DeviceTable
from tidegate_edge.event_log import EventLog, KeepRetained
from tidegate_edge.router import Route, Router
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.status import SOFTWARE, EdgeStatus
from tidegate_edge.uplink import Uplink, UplinkOptions
from tidegate_wire.address import Address
from tidegate_wire.errors import ConfigError, UnreachableError
from tidegate_wire.mqtt import EndpointLimits, MqttEndpoint, ReceivedMessage
from tidegate_wire.tls import TlsIdentity

log = structlog.get_logger()


@dataclass(frozen=True, slots=True, kw_only=True)
class Running:
    """The parts of an agent that has started."""

    log: EventLog
    endpoint: MqttEndpoint
    uplink: Uplink
    tls_address: Address | None
    """Where devices with certificates connect."""


class Agent:
    """One edge. `start`, then `wait` until something fails or it is cancelled, then `close`."""

    def __init__(self, settings: EdgeSettings) -> None:
        self.running: Running | None = None
        """None until `start` has returned."""
        self._settings = settings
        self._router = Router(
            [Route(stream=stream.name, filters=stream.topics) for stream in settings.streams], settings.default_stream
        )
        self._devices = DeviceTable()
        self._log: EventLog | None = None
        self._endpoint: MqttEndpoint | None = None
        self._uplink: asyncio.Task[None] | None = None
        self._access_watch: asyncio.Task[None] | None = None

    async def start(self) -> Address:
        """Open the log, listen for devices, start the uplink; returns the address that is listened on.

        Raises:
            ConfigError, IntegrityError, EventLogFailed: the event log can't be used; see `errors`.
            ConfigError: a file of the TLS identity, `password_file` or `acl_file` can't be used.
            UnreachableError: the address can't be listened on.
        """
        settings = self._settings
        if settings.tls_identity is not None:
            settings.tls_identity.client_context()  # what is wrong with its files shows now
        access = _device_access(settings)
        names = (*(stream.name for stream in settings.streams), settings.default_stream)
        try:
            self._log = await EventLog.open(
                settings.data_dir, edge=settings.id, streams=names, limits=settings.log_limits
            )
        except OSError as error:
            raise ConfigError(
                f"data_dir: {settings.data_dir} can't be used: {error.strerror}", hint="give a --data-dir to write to"
            ) from error
        stats = self._log.stats
        log.info("edge.log_opened", events=stats.events, batches=len(self._log.batches), lost=stats.lost_events)
        endpoint = MqttEndpoint(
            self._append,
            limits=EndpointLimits.for_connections(settings.connections_max),
            commit_interval_ms=settings.commit_interval_ms,
            access=access,
        )
        endpoint.retain(await self._log.retained())
        self._endpoint = endpoint
        address = await _listen(endpoint, "listen", settings.listen)
        tls_address = None
        if settings.tls_listen is not None:
            tls_address = await _listen(endpoint, "tls_listen", settings.tls_listen, settings.tls_identity)
        if access is not None:
            self._access_watch = asyncio.create_task(access.watch(endpoint.judge_again), name="access")
        status = EdgeStatus(settings, self._log, endpoint, self._devices)
        uplink = Uplink(self._log, status, self._uplink_options())
        self._uplink = asyncio.create_task(uplink.run(), name="uplink")
        self.running = Running(log=self._log, endpoint=endpoint, uplink=uplink, tls_address=tls_address)
        return address

    async def wait(self) -> None:
        """Return never; raises what ended the event log, the uplink or the watch on the files of `access`.

        Raises:
            EventLogFailed, EventLogDamaged: the disk failed.
        """
        assert self._log is not None
        assert self._uplink is not None
        failed = asyncio.create_task(self._log.failed())
        tasks = [self._uplink] if self._access_watch is None else [self._uplink, self._access_watch]
        try:
            await asyncio.wait({failed, *tasks}, return_when=asyncio.FIRST_COMPLETED)
            if failed.done():
                raise failed.result()
            for task in tasks:
                if task.done():
                    await task
        finally:
            failed.cancel()

    async def close(self) -> None:
        """Stop listening, commit what was received, say goodbye to the broker, close the log."""
        if self._access_watch is not None:
            self._access_watch.cancel()
        if self._endpoint is not None:
            await self._endpoint.close()
        if self._uplink is not None:
            self._uplink.cancel()
            with suppress(asyncio.CancelledError, Exception):
                await self._uplink
        if self._log is not None:
            await self._log.close()

    async def _append(self, messages: Sequence[ReceivedMessage]) -> None:
        assert self._log is not None
        events = self._router.events(messages, time.time_ns() // 1_000_000)
        retained = [message for message in messages if message.retain]
        if retained:  # in the same transaction, as both are there when the writer's turn comes
            await asyncio.gather(self._log.append(events), self._log.change(KeepRetained(retained)))
        elif events:
            await self._log.append(events)
        self._devices.note(events)

    def _uplink_options(self) -> UplinkOptions:
        settings = self._settings
        by_device = {stream.name: stream.partition_by == "device" for stream in settings.streams}
        by_device[settings.default_stream] = settings.default_partition_by == "device"
        return settings.uplink_options(by_device, SOFTWARE)


def _device_access(settings: EdgeSettings) -> DeviceAccess | None:
    """None where everybody may do everything."""
    if settings.password_file is None and settings.acl_file is None and not settings.use_username_as_clientid:
        return None
    return DeviceAccess(
        settings.password_file, settings.acl_file, use_username_as_clientid=settings.use_username_as_clientid
    )


async def _listen(endpoint: MqttEndpoint, setting: str, address: str, tls: TlsIdentity | None = None) -> Address:
    try:
        return await endpoint.start(Address.parse(address), tls)
    except OSError as error:
        raise UnreachableError(
            f"{setting}: {address} can't be listened on: {error.strerror}",
            hint=f"is another broker running there? Give another --{setting.replace('_', '-')}",
        ) from error
