"""Runs a bridge: starts the uplink service with the transport that the settings select."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from random import SystemRandom

import structlog

from tidegate_bridge.errors import BridgeConfigError, Chance
from tidegate_bridge.kafka.cluster_fence import ClusterFence, cluster_file
from tidegate_bridge.metrics import BridgeMetrics
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.shared_settings import SharedSettings
from tidegate_bridge.uplink.admission import EdgeRoles, UplinkGate
from tidegate_bridge.uplink.broker_transport import BrokerTransport
from tidegate_bridge.uplink.certificate_checks import CertificateChecks
from tidegate_bridge.uplink.endpoint_transport import EndpointTransport
from tidegate_bridge.uplink.service import UplinkService
from tidegate_runtime.address import Address, MqttUrl
from tidegate_runtime.observability.serving import observable
from tidegate_runtime.readiness import announce_ready
from tidegate_runtime.tasks import first_of, spawn, spawn_awaited, supervised
from tidegate_runtime.tls.acceptor import Guest
from tidegate_runtime.tls.identity import read_certificate
from tidegate_wire.uplink.topics import UplinkKind, topic
lazy from tidegate_bridge.sites.enrolment import Sites

Warnings = Callable[[], tuple[str, ...]]

_NO_BROKER = "it is not connected to its broker, or the broker refuses its subscription"
_NOT_ADVERTISED = "it has spread_sites, but no edge can choose it; set advertise to the address at which edges reach it"

_log = structlog.get_logger()


@supervised()
async def run(settings: BridgeSettings, *, warnings: Warnings = tuple) -> None:
    """Serve until cancelled, and then answer the batches in flight for at most a few seconds.

    While the core does not answer, the bridge waits for it. Edges then get no `Welcome`, and keep their events.
    The bridge's reports include what `warnings()` returns.

    Raises:
        ConfigError: the address can't be listened on, or a file of the TLS identity can't be used.
        OSError: the ready file can't be written.
        RefusedError: the gateway has moved to another cluster, or the cluster was wiped or replaced.
    """
    chance = SystemRandom().random
    if settings.tls_identity is not None:
        settings.tls_identity.client_context()  # raises now if its files are wrong, not at the first connection
    shared = SharedSettings(settings)
    if settings.join is None:
        await _serve(shared, chance, warnings)
        return
    await shared.refresh()
    while True:
        await first_of(_serve(shared, chance, warnings), shared.until_changed())


async def _serve(shared: SharedSettings, chance: Chance, of_caller: Warnings) -> None:
    def warnings() -> tuple[str, ...]:
        return shared.warnings + of_caller()

    settings = shared.settings
    if settings.listen is not None:
        await _listen(settings, Address.parse(settings.listen), chance, warnings)
    else:
        assert settings.broker is not None, "the settings check that there is one of the two"
        await _subscribe(settings, MqttUrl.parse(settings.broker), chance, warnings)


async def _listen(settings: BridgeSettings, address: Address, chance: Chance, warnings: Warnings) -> None:
    identity, gate = settings.tls_identity, UplinkGate()
    transport = EndpointTransport(
        batch_bytes_max=settings.batch_bytes_max,
        connections_max=settings.connections_max,
        tls=identity and replace(identity, site_authority=settings.site_authority),
        gate=gate,
        deflates=settings.uplink_deflate,
    )
    service = UplinkService(settings, transport.publish, chance=chance)
    service.batches.is_connected, service.overload.connections = transport.is_connected, transport.connections
    service.sites.closed_because = lambda: gate.closed_because
    service.sites.closed_code = lambda: gate.closed_code
    lacks_address = (_NOT_ADVERTISED,) if settings.spread_sites and settings.advertise is None else ()
    service.own_reports.further_warnings = lambda: warnings() + lacks_address
    fence = ClusterFence(service.client, cluster_file(settings))
    async with (
        service,
        observable(BridgeMetrics(service, transport), settings.metrics_listen) as metrics_at,
        _sites(settings, service, transport.forget, gate) as (sites, further),
        _certificate_checks(sites, service, transport),
    ):
        if identity is not None:
            uses_roles = read_certificate(identity.certificate).role is not None
            roles = EdgeRoles(service.client, uses_roles=uses_roles, edges_without_role=settings.edges_without_role)
            gate.checks.append(roles.check)

        async def start(setting: str, at: Address, guest: Guest | None = None) -> str:
            try:
                return str(await transport.start(service, at, guest))
            except OSError as error:
                hint = "choose another port, or stop what uses it"
                if isinstance(error, PermissionError):
                    hint = "`tidegate bridge install` gives the service the right to use a port below 1024"
                raise BridgeConfigError(f"{setting} = {at}: {error.strerror or error}", hint=hint) from error

        listening = await start("listen", address)
        try:
            if sites is not None and (shared := settings.shared_listen):
                further["shared_listen"] = await start("shared_listen", Address.parse(shared), sites.guest)
            core = list(settings.core)
            announce_ready(settings.ready_file, listen=listening, core=core, metrics=metrics_at, **further)
            _log.info("bridge_listens", address=listening, core=settings.core)
            raise await fence.until_closed()
        finally:
            await service.batches.drain()
            if sites is not None:
                sites.listener.close()  # the shared port closes only after its connections
            await transport.close()
            _log.info("bridge_stopped", **service.stats.to_log())


async def _subscribe(settings: BridgeSettings, broker: MqttUrl, chance: Chance, warnings: Warnings) -> None:
    transport = BrokerTransport(
        broker,
        tls=settings.broker_tls,
        shared=settings.shared_subscription,
        batch_bytes_max=settings.batch_bytes_max,
        chance=chance,
    )

    service = UplinkService(settings, transport.publish, chance=chance)
    gate = UplinkGate()
    service.sites.closed_because = lambda: gate.closed_because or ("" if transport.is_up else _NO_BROKER)
    service.sites.closed_code = lambda: gate.closed_code
    service.own_reports.further_warnings = warnings
    fence = ClusterFence(service.client, cluster_file(settings))
    async with (
        service,
        observable(BridgeMetrics(service, transport), settings.metrics_listen) as metrics_at,
        _sites(settings, service, transport.forget, gate) as (_, further),
    ):

        def ready() -> None:
            core = list(settings.core)
            announce_ready(
                settings.ready_file, listen=None, broker=str(broker), core=core, metrics=metrics_at, **further
            )

        async def serve() -> None:
            await gate.opened.wait()
            await transport.run(service, ready)

        running, closed = spawn_awaited(serve()), spawn_awaited(fence.until_closed())
        try:
            await asyncio.wait((running, closed), return_when=asyncio.FIRST_COMPLETED)
            if closed.done():
                raise closed.result()
        finally:
            closed.cancel()
            await service.batches.drain()
            running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await running
            _log.info("bridge_stopped", **service.stats.to_log())


@contextlib.asynccontextmanager
async def _certificate_checks(
    sites: Sites | None, service: UplinkService, transport: EndpointTransport
) -> AsyncIterator[None]:
    """Answer certificate checks on the uplink, if this bridge has the site list."""
    if sites is None:
        yield
        return
    checks = service.certificate_checks = CertificateChecks(
        sites.check_on_uplink,
        sites.site_list.mark,
        lambda edge, payload: transport.publish_reliably(topic(edge, UplinkKind.WELCOME), payload),
    )

    async def notify() -> None:
        while True:
            await sites.site_list.news.wait()
            checks.notify()

    notifying = spawn(notify())
    try:
        yield
    finally:
        notifying.cancel()
        checks.close()


@contextlib.asynccontextmanager
async def _sites(
    settings: BridgeSettings, service: UplinkService, forget: Callable[[str], None], gate: UplinkGate
) -> AsyncIterator[tuple[Sites | None, dict[str, str | None]]]:
    """Serve site enrolment, and yield it with its entries for the ready file."""
    if settings.site_authority is None and settings.join_listen is None:
        yield None, {}
        return
    service.forget = forget
    sites = Sites(settings, service, gate)
    async with sites.serving() as listening:
        yield sites, {"join_listen": listening}
