"""Connects the MQTT broker, the event log and the uplink of one edge."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

import structlog

from tidegate_broker import MqttEndpoint
from tidegate_edge.commands.downlink import Downlink, Handler
from tidegate_edge.devices.access import DeviceAccess, device_access
from tidegate_edge.devices.broker_store import BrokerStore, consumed
from tidegate_edge.devices.central_access import CentralAccess
from tidegate_edge.devices.sparkplug_certificates import SparkplugCertificates
from tidegate_edge.devices.sys_topics import publish_sys_topics
from tidegate_edge.devices.table import DeviceTable
from tidegate_edge.devices.uplink_topics import publish_uplink_topics
from tidegate_edge.event_log import EventLog
from tidegate_edge.listener_settings import ListenerSettings
from tidegate_edge.memory import limits_for_stored_state
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.status import SOFTWARE, EdgeStatus
from tidegate_edge.uplink import Uplink, UplinkOptions
from tidegate_runtime.address import Address
from tidegate_runtime.tasks import spawn
from tidegate_runtime.tls.identity import ServerTls
from tidegate_wire.errors import ConfigError, UnreachableError
from tidegate_wire.uplink.commands import COMMAND_TOPICS
from tidegate_wire.uplink.upgrade import UpgradeReport

log = structlog.get_logger()


@dataclass(frozen=True, slots=True, kw_only=True)
class Running:
    """The components of a running agent."""

    log: EventLog
    endpoint: MqttEndpoint
    uplink: Uplink
    downlink: Downlink
    store: BrokerStore
    access: DeviceAccess | None
    """The edge's own rules, which are those of every listener without `own_rules`. None allows everything."""
    addresses: Mapping[str, Address]
    """The addresses at which devices connect, keyed by the setting that names each."""


class Agent:
    """One running edge. Call `start` and `wait` in a `supervised` block, and then `close`.

    `handlers` maps topics to the functions that execute commands addressed to the edge itself.
    """

    def __init__(self, settings: EdgeSettings, handlers: Mapping[str, Handler] | None = None) -> None:
        self.settings_version = 0
        self.settings_trouble = ""
        """The problem with the desired configuration, for status reports."""
        self.central_access = CentralAccess()
        """The centrally managed accounts. `start` reads them."""
        self.accounts_state: Callable[[], tuple[str, str]] = lambda: ("", "")
        """Returns `accounts` and `accounts_digest` of the status report."""
        self.upgrade_state: Callable[[], UpgradeReport | None] = lambda: None
        self.running: Running | None = None
        """The running components, or None until `start` has returned."""
        self._settings = settings
        self.handlers = dict(handlers or {})
        self._devices = DeviceTable()
        self._log: EventLog | None = None
        self._endpoint: MqttEndpoint | None = None
        self._uplink: asyncio.Task[None] | None = None
        self._chores: list[asyncio.Task[None]] = []
        """The background tasks: watching the password and ACL files, publishing `$SYS`, commands, and the expiry of
        events.
        """

    async def start(self) -> Address:
        """Open the log, listen for devices and start the uplink. Return the address that is listened on.

        Raises:
            ConfigError, IntegrityError, EventLogFailed: the event log can't be used; see `errors`.
            ConfigError: a file of the TLS identity, `password_file` or `acl_file` can't be used.
            UnreachableError: the address can't be listened on.
        """
        settings = self._settings
        if settings.tls_identity is not None:
            settings.tls_identity.client_context()  # raises now if its files are wrong
        rules = {_rules_name(one): device_access(settings, one) for one in settings.listeners if one.own_rules}
        rules[""] = device_access(settings, central=self.central_access)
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
        downlink = Downlink(settings, self._log, self.handlers)
        await downlink.load()
        store = BrokerStore(settings, self._log, self._devices, self._uplink_bytes_max, downlink)
        endpoint, addresses = await self._serve_devices(store, rules, downlink)
        self._chores.append(spawn(downlink.run(endpoint), name="downlink"))
        self._chores.append(spawn(store.keep_recording_losses()))
        for name, policy in settings.stream_policies.items():
            if policy.age_ms_max is not None:
                self._chores.append(spawn(self._log.keep_dropping_expired(name, policy.age_ms_max)))
        status = EdgeStatus(
            settings,
            self._log,
            endpoint,
            self._devices,
            lambda: (self.settings_version, self.settings_trouble),
            filtered=store.screening.withheld.filtered,
            policy_report=store.policy_report,
            accounts=self.accounts_state,
            upgrade=self.upgrade_state,
        )
        uplink = Uplink(self._log, status, self._uplink_options(), downlink)
        self._uplink = spawn(uplink.run(), name="uplink")
        if settings.sys_interval_s:
            topics = publish_uplink_topics(endpoint, uplink, self._log, settings.sys_interval_s)
            self._chores.append(spawn(topics))
        self.running = Running(
            log=self._log,
            endpoint=endpoint,
            uplink=uplink,
            downlink=downlink,
            store=store,
            access=rules[""],
            addresses=addresses,
        )
        return addresses["listen"]

    async def wait(self) -> None:
        """Wait until the event log fails, and raise its error. This never returns.

        Raises:
            EventLogFailed, EventLogDamaged: the disk failed.
        """
        assert self._log is not None
        raise await self._log.failed()

    async def close(self) -> None:
        """Finish deliveries, stop listening, commit what was received, disconnect the uplink, and close the log."""
        if self.running is not None:
            await self.running.downlink.finish_deliveries()
        for chore in self._chores:
            chore.cancel()
        if self._endpoint is not None:
            await self._endpoint.close()
        if self.running is not None:
            await self.running.store.close()
        if self._uplink is not None:
            self._uplink.cancel()
            with suppress(asyncio.CancelledError, Exception):
                await self._uplink
        if self.running is not None:
            await self.running.downlink.close()
        if self._log is not None:
            await self._log.close()

    async def _serve_devices(
        self, store: BrokerStore, rules: Mapping[str, DeviceAccess | None], downlink: Downlink
    ) -> tuple[MqttEndpoint, dict[str, Address]]:
        settings = self._settings
        kept = await store.load()
        self._endpoint = endpoint = MqttEndpoint(
            store,
            limits=replace(limits_for_stored_state(settings, kept), reserved_topics=(COMMAND_TOPICS,)),
            on_connect=downlink.look_at,
            on_subscribe=downlink.look_at,
            commit_interval_ms=settings.commit_interval_ms,
            commit_pause_ms=settings.commit_pause_ms,
            rules=rules,
        )
        endpoint.restore({table: consumed(rows) for table, rows in kept.items()})
        store.on_arrivals = SparkplugCertificates(endpoint).take
        self._devices.restore(kept["devices"])
        for name, access in rules.items():
            if access is not None:
                self._chores.append(spawn(access.watch(partial(endpoint.judge_again, rules=name))))
        if settings.sys_interval_s:
            self._chores.append(spawn(publish_sys_topics(endpoint, SOFTWARE, settings.sys_interval_s)))
        return endpoint, {
            name: await _listen(endpoint, name, listener, settings.tls_of(listener))
            for name, listener in settings.all_listeners.items()
        }

    def _uplink_bytes_max(self) -> int | None:
        return None if self.running is None else self.running.uplink.batch_bytes_max

    def _uplink_options(self) -> UplinkOptions:
        settings = self._settings
        by_device = {stream.name: stream.partition_by == "device" for stream in settings.streams}
        by_device.setdefault(settings.default_stream, False)
        by_device[settings.default_stream] |= settings.default_partition_by == "device"
        options = settings.uplink_options(by_device, settings.stream_policies, SOFTWARE)
        return replace(options, data_dir=settings.data_dir)


def _rules_name(listener: ListenerSettings) -> str:
    """Return the name under which a session stores its access rules.

    Listeners with the same rules share their sessions.
    """
    rules = (listener.password_file, listener.acl_file, listener.allow_anonymous, listener.use_username_as_clientid)
    suffix = "" if listener.use_identity_as_username else " login"
    return " ".join(map(str, rules)) + suffix if listener.own_rules else ""


async def _listen(endpoint: MqttEndpoint, setting: str, listener: ListenerSettings, tls: ServerTls | None) -> Address:
    try:
        return await endpoint.start(
            Address.parse(listener.listen), tls, rules=_rules_name(listener), websocket=listener.protocol == "websocket"
        )
    except OSError as error:
        option = "address" if "." in setting else f"--{setting.replace('_', '-')}"
        raise UnreachableError(
            f"{setting}: {listener.listen} can't be listened on: {error.strerror}",
            hint=f"is another broker running there? Give another {option}",
        ) from error
