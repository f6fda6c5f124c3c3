"""Connects the MQTT broker, the event log and the uplink of one edge."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import structlog

from tidegate_broker import MqttEndpoint
from tidegate_edge.commands.downlink import Downlink, Handler
from tidegate_edge.devices.access import DeviceAccess, device_access
from tidegate_edge.devices.broker_store import BrokerStore
from tidegate_edge.devices.broker_tables import consumed
from tidegate_edge.devices.central_access import CentralAccess
from tidegate_edge.devices.open_listeners import Closed, OpenListeners, how_to_admit
from tidegate_edge.devices.reserved_topics import RESERVED_TOPICS, ReservedTopics
from tidegate_edge.devices.sparkplug_certificates import SparkplugCertificates
from tidegate_edge.devices.sys_topics import publish_sys_topics
from tidegate_edge.devices.table import DeviceTable
from tidegate_edge.devices.uplink_topics import publish_uplink_topics
from tidegate_edge.disk_recovery import DiskRecovery
from tidegate_edge.errors import EventLogFailed, WriterCrashed
from tidegate_edge.event_log import EventLog
from tidegate_edge.event_log.committer import failure
from tidegate_edge.event_log.opening import may_exist
from tidegate_edge.event_log.recovery.read_only import ReadOnlyLog
from tidegate_edge.event_log.storage.card import is_disk_fault
from tidegate_edge.former_defaults import keeps_long_pauses, kept_defaults
from tidegate_edge.listener_settings import ListenerSettings
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.silence.watch import SilenceWatch
from tidegate_edge.status import SOFTWARE, EdgeStatus
from tidegate_edge.uplink import Uplink, UplinkOptions
from tidegate_edge.uplink.certificate_checks import CertificateChecks
from tidegate_edge.uplink.reconnects import RECONNECT_FIRST_S
from tidegate_edge.uplink.repairs import release_resends
from tidegate_runtime.address import Address
from tidegate_runtime.tasks import first_of, spawn
from tidegate_runtime.tls.identity import ServerTls
from tidegate_wire.errors import ConfigError, UnreachableError
from tidegate_wire.uplink.commands import Command
from tidegate_wire.uplink.receipts import RESEND_HANDLER
from tidegate_wire.uplink.upgrade import UpgradeReport

_FAILED_HINT: Final = (
    "local topics go on and stored events are forwarded, but no event is acknowledged; check the SD card with dmesg"
)
_OPEN_HINT: Final = "give the devices accounts, or set allow_anonymous = true; see `tidegate manual sites/devices`"

log = structlog.get_logger()


@dataclass(slots=True, kw_only=True)
class Running:
    """The components of a running agent. If the disk fails, `log` and `uplink` are replaced."""

    log: EventLog
    endpoint: MqttEndpoint
    uplink: Uplink
    downlink: Downlink
    store: BrokerStore
    status: EdgeStatus
    access: DeviceAccess | None
    """The edge's own rules, which are those of every listener without `own_rules`. None allows everything."""
    addresses: Mapping[str, Address]
    """The addresses at which devices connect, keyed by the setting that names each."""


class Agent:
    """One running edge. Call `start` and `wait` in a `supervised` block, and then `close`.

    `handlers` maps topics to the functions that execute commands addressed to the edge itself.
    """

    def __init__(
        self,
        settings: EdgeSettings,
        handlers: Mapping[str, Handler] | None = None,
        recovery: DiskRecovery | None = None,
    ) -> None:
        self.settings_version = 0
        self.settings_trouble = ""
        """The problem with the desired configuration, for status reports."""
        self.overridden_settings: tuple[str, ...] = ()
        """The local settings that the desired configuration overrides."""
        self.unmatched_topics = ""
        """Lists the topics that are still forwarded although `forward` no longer matches them."""
        self.on_topic: Callable[[str], bool] = lambda _topic: False
        """See `BrokerStore.on_topic`."""
        self.central_access = CentralAccess()
        """The centrally managed accounts. `start` reads them."""
        self.open_listeners: OpenListeners | None = None
        """Which listeners without a login are closed. If it is None, `start` finds that out from the settings."""
        self.accounts_state: Callable[[], tuple[str, str]] = lambda: ("", "")
        """Returns `accounts` and `accounts_digest` of the status report."""
        self.upgrade_state: Callable[[], UpgradeReport | None] = lambda: None
        self.certificate_checks = CertificateChecks(settings.id, settings.uplink, settings.join)
        self.running: Running | None = None
        """The running components, or None until `start` has returned."""
        self._settings = settings
        self.handlers = dict(handlers or {})
        self._devices = DeviceTable()
        self.silence = SilenceWatch(settings)
        self._watching: asyncio.Task[None] | None = None
        """The task of `silence`, which saves its file before it ends."""
        self._held_duplicates = 0
        self._log: EventLog | None = None
        self._endpoint: MqttEndpoint | None = None
        self._recovery = recovery or DiskRecovery(settings.data_dir)
        self._streams = (*(stream.name for stream in settings.streams), settings.default_stream)
        self._status: EdgeStatus
        self._forwarding: asyncio.Task[None] | None = None
        """Runs the uplink, and ends if the event log fails it."""
        self._chores: list[asyncio.Task[None]] = []
        """The background tasks: watching the password and ACL files, publishing `$SYS`, and commands."""
        self._log_chores: list[asyncio.Task[None]] = []
        """Those that write to the event log: the expiry of events, and loss records."""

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
        rules = {one.rules_name: device_access(settings, one) for one in settings.listeners if one.own_rules}
        rules[""] = device_access(settings, central=self.central_access)
        listeners = self.open_listeners or OpenListeners(
            settings, has_central_passwords=self.central_access.requires_login
        )
        if listeners.is_upgrade:
            listeners.save()
        self._log = await self._open_log()
        listeners.save()  # only now, because the directory may have been another process's
        if open_addresses := ", ".join(one.listen for one in listeners.kept_open):
            log.warning("edge.listeners_open", listen=open_addresses, hint=_OPEN_HINT)
        stats = self._log.stats
        log.info("edge.log_opened", events=stats.events, batches=len(self._log.batches), lost=stats.lost_events)
        self.handlers[RESEND_HANDLER] = self._release_resends
        downlink = Downlink(settings, self._log, self.handlers)
        await _unless_log_fails(downlink.load)
        store = BrokerStore(settings, self._log, self._devices, self._uplink_bytes_max, downlink)
        store.on_left_out = self.silence.left_out
        self.silence.has_readings = lambda: store.has_readings
        store.on_topic = self.on_topic
        endpoint, addresses = await self._serve_devices(store, rules, downlink, listeners.closed)
        self._chores.append(spawn(downlink.run(endpoint), name="downlink"))
        self._log_chores.append(spawn(_unless_log_fails(store.keep_recording_losses)))
        for name, policy in settings.stream_policies.items():
            if policy.age_ms_max is not None:
                dropping = _unless_log_fails(self._log.keep_dropping_expired, name, policy.age_ms_max)
                self._log_chores.append(spawn(dropping))
        self._status = EdgeStatus(
            settings,
            self._log,
            endpoint,
            self._devices,
            lambda: (self.settings_version, self.settings_trouble),
            filtered=store.screening.withheld.filtered,
            held=store.screening.held_events,
            policy_report=store.policy_report,
            accounts=self.accounts_state,
            upgrade=self.upgrade_state,
            readings_trouble=lambda: self.silence.trouble,
            stopped_topics=lambda: self.unmatched_topics,
            overridden=lambda: self.overridden_settings,
            open_listeners=open_addresses,
        )
        self.running = running = Running(
            log=self._log,
            endpoint=endpoint,
            uplink=self._start_uplink(endpoint, downlink),
            downlink=downlink,
            store=store,
            status=self._status,
            access=rules[""],
            addresses=addresses,
        )
        self._chores.append(spawn(self._recovery.duplicates.keep_aging(lambda: running.uplink.is_up)))
        self._watching = spawn(
            self.silence.run(endpoint.stats, self._log, lambda: running.uplink.condition.clock_offset_ms)
        )
        await self._recovery.duplicates.add(self._held_duplicates)
        return addresses["listen"]

    async def wait(self) -> None:
        """Keep the site working if its disk fails. Return when the disk works again, so that a new agent takes over.

        Raises:
            WriterCrashed: a bug has ended the event log.
        """
        assert self.running is not None
        cause = await self.running.log.failed()
        if isinstance(cause, WriterCrashed):
            raise cause
        log.error("event_log.disk_failed", reason=str(cause), hint=_FAILED_HINT)
        self._recovery.failed(time.monotonic())
        if not await self._recovery.may_reopen(time.monotonic()):
            if not isinstance(self._log, ReadOnlyLog):
                await self._reopen_read_only(self.running, cause)
            await first_of(self._recovery.wait(), self._keep_forwarding(self.running))
        log.info("event_log.disk_works_again")

    async def close(self) -> None:
        """Finish deliveries, stop listening, commit what was received, disconnect the uplink, and close the log."""
        if self.running is not None:
            await self.running.downlink.finish_deliveries()
        for chore in (*self._chores, *self._log_chores):
            chore.cancel()
        if self._endpoint is not None:
            await self._endpoint.close()
        if self.running is not None:
            await self.running.store.close()
        await self._stop_uplink()
        if self.running is not None:
            await self.running.downlink.close()
        if self._watching is not None:
            self.silence.stop()
            await asyncio.wait([self._watching])
        if self._log is not None:
            await self._log.close()

    async def _release_resends(self, command: Command) -> bytes:
        assert self._log is not None
        return await release_resends(self._log, command)

    async def _open_log(self) -> EventLog:
        """A read-only directory without a log is a wrong setting, and not a failed disk."""
        directory, edge = self._settings.data_dir, self._settings.id
        try:
            return await EventLog.open(directory, edge=edge, streams=self._streams, limits=self._settings.log_limits)
        except EventLogFailed as error:
            if not is_disk_fault(error.__cause__):
                raise
            cause = error
        except OSError as error:
            if not (is_disk_fault(error) and may_exist(directory)):
                raise ConfigError(
                    f"data_dir: {directory} can't be used: {error.strerror}", hint="give a --data-dir to write to"
                ) from error
            cause = failure(error, directory)
        return await ReadOnlyLog.open_after(cause, directory, edge=edge, streams=self._streams)

    async def _reopen_read_only(self, running: Running, cause: EventLogFailed) -> None:
        """The broker keeps the failed log, which has no room. The uplink starts again from what the disk has."""
        for chore in self._log_chores:
            chore.cancel()
        await self._stop_uplink()
        await running.log.close()
        self._log = running.log = self._status.log = await ReadOnlyLog.open_after(
            cause, self._settings.data_dir, edge=self._settings.id, streams=self._streams
        )

    async def _keep_forwarding(self, running: Running) -> None:
        """Start the uplink again whenever a stream of the read-only log halts, so that the other streams go on."""
        while True:
            assert self._forwarding is not None
            await asyncio.wait([self._forwarding])
            running.downlink.disconnected()
            await asyncio.sleep(RECONNECT_FIRST_S)
            running.uplink = self._start_uplink(running.endpoint, running.downlink)

    def _start_uplink(self, endpoint: MqttEndpoint, downlink: Downlink) -> Uplink:
        assert self._log is not None
        options, duplicates = self._uplink_options(), self._recovery.duplicates
        uplink = Uplink(self._log, self._status, options, downlink, self.certificate_checks, duplicates=duplicates)
        self._forwarding = spawn(_unless_log_fails(uplink.run), name="uplink")
        if interval_s := self._settings.sys_interval_s:
            topics = spawn(_unless_log_fails(publish_uplink_topics, endpoint, uplink, self._log, interval_s))
            self._forwarding.add_done_callback(lambda _: topics.cancel())
        return uplink

    async def _stop_uplink(self) -> None:
        if self._forwarding is not None:
            if not self._forwarding.cancelling():
                self._forwarding.cancel()
            await asyncio.wait([self._forwarding])

    async def _serve_devices(
        self,
        store: BrokerStore,
        rules: Mapping[str, DeviceAccess | None],
        downlink: Downlink,
        closed: Sequence[ListenerSettings],
    ) -> tuple[MqttEndpoint, dict[str, Address]]:
        settings = self._settings
        assert self._log is not None
        former = {}
        disk, has_long_pauses = settings.disk(), False
        with suppress(EventLogFailed):  # `wait` handles it
            former = await self._log.query(partial(kept_defaults, settings))
            has_long_pauses = await self._log.query(partial(keeps_long_pauses, settings, disk))
        if former:
            log.info("edge.former_limits_kept", **former, hint="on a machine with 512 MB, set each to half of this")
        kept = await store.load(self._recovery.unkept)
        self._recovery.unkept = store.failed_pages
        if self._recovery.duplicates.is_rolled_back:  # the core may have them, and they get new sequence numbers
            self._held_duplicates = store.screening.held_events()
        commits = settings.commit_policy(disk, keeps_long_pauses=has_long_pauses)
        log.info("edge.commit_policy", policy=settings.describe_commits(disk, keeps_long_pauses=has_long_pauses))
        refusals = {_closed_name(one): Closed(how_to_admit(settings, one)) for one in closed}
        for one in closed:
            log.warning("edge.listener_has_no_account", listen=one.listen, hint=how_to_admit(settings, one))
        self._endpoint = endpoint = MqttEndpoint(
            store,
            limits=replace(settings.model_copy(update=former).endpoint_limits, reserved_topics=RESERVED_TOPICS),
            on_connect=downlink.look_at,
            on_subscribe=downlink.look_at,
            commit_interval_ms=settings.commit_interval_ms,
            commit_pause_ms=commits.pause_ms,
            qos0_pause_ms=commits.qos0_pause_ms,
            urgency=commits.urgency(settings.stream_policies, store.stream_of),
            rules={**rules, **refusals},
            reserved_readers=ReservedTopics(rules).may_read,
        )
        store.may_read = partial(_may_read, endpoint)
        endpoint.restore({table: consumed(rows) for table, rows in kept.items()})
        store.on_arrivals = SparkplugCertificates(endpoint).take
        self._devices.restore(kept["devices"])
        for name, access in rules.items():
            if access is not None:
                self._chores.append(spawn(access.watch(partial(endpoint.judge_again, rules=name))))
        if settings.sys_interval_s:
            self._chores.append(spawn(publish_sys_topics(endpoint, SOFTWARE, settings.sys_interval_s)))
        return endpoint, {
            name: await _listen(endpoint, name, listener, settings.tls_of(listener), is_closed=listener in closed)
            for name, listener in settings.all_listeners.items()
        }

    def _uplink_bytes_max(self) -> int | None:
        return None if self.running is None else self.running.uplink.forwarder.batch_bytes_max

    def _uplink_options(self) -> UplinkOptions:
        settings = self._settings
        by_device = {stream.name: stream.partition_by == "device" for stream in settings.streams}
        by_device.setdefault(settings.default_stream, False)
        by_device[settings.default_stream] |= settings.default_partition_by == "device"
        options = settings.uplink_options(by_device, settings.stream_policies, SOFTWARE)
        return replace(options, data_dir=settings.data_dir)


async def _unless_log_fails(work: Callable[..., Awaitable[None]], *arguments: object) -> None:
    """Run work that ends if the event log fails. `Agent.wait` handles that failure."""
    with suppress(EventLogFailed):
        await work(*arguments)


def _may_read(endpoint: MqttEndpoint, client_id: str, topic: str) -> bool:
    session = endpoint.sessions.get(client_id)
    return session is not None and session.may_read_reserved(topic)


def _closed_name(listener: ListenerSettings) -> str:
    """Return the name of the access rules that refuse every client at this listener."""
    return f"closed {listener.listen} {listener.own_rules}"


async def _listen(
    endpoint: MqttEndpoint, setting: str, listener: ListenerSettings, tls: ServerTls | None, *, is_closed: bool
) -> Address:
    rules = _closed_name(listener) if is_closed else listener.rules_name
    try:
        return await endpoint.start(
            Address.parse(listener.listen), tls, rules=rules, websocket=listener.protocol == "websocket"
        )
    except OSError as error:
        option = "address" if "." in setting else f"--{setting.replace('_', '-')}"
        raise UnreachableError(
            f"{setting}: {listener.listen} can't be listened on: {error.strerror}",
            hint=f"is another broker running there? Give another {option}",
        ) from error
