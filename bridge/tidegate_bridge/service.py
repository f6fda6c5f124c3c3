"""Runs a bridge: starts the uplink service with the transport that the settings select."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from random import SystemRandom

import structlog

from tidegate_bridge.errors import BridgeConfigError, Chance
from tidegate_bridge.kafka.move_fence import MoveFence
from tidegate_bridge.metrics import BridgeMetrics
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.uplink.admission import EdgeRoles, UplinkGate
from tidegate_bridge.uplink.broker_transport import BrokerTransport
from tidegate_bridge.uplink.endpoint_transport import EndpointTransport
from tidegate_bridge.uplink.service import UplinkService
from tidegate_runtime.address import Address, MqttUrl
from tidegate_runtime.gc_pacing import paced_collections
from tidegate_runtime.observability.serving import observable
from tidegate_runtime.readiness import announce_ready
from tidegate_runtime.tls.identity import read_certificate

_log = structlog.get_logger()


async def run(settings: BridgeSettings) -> None:
    """Serve until cancelled, and then answer the batches in flight for at most a few seconds.

    While the core does not answer, the bridge waits for it. Edges then get no `Welcome`, and keep their events.

    Raises:
        ConfigError: the address can't be listened on, or a file of the TLS identity can't be used.
        OSError: the ready file can't be written.
        RefusedError: the gateway has moved to another cluster.
    """
    chance = SystemRandom().random
    if settings.tls_identity is not None:
        settings.tls_identity.client_context()  # raises now if its files are wrong, not at the first connection
    with paced_collections():
        if settings.listen is not None:
            await _listen(settings, Address.parse(settings.listen), chance)
        else:
            assert settings.broker is not None, "the settings check that there is one of the two"
            await _subscribe(settings, MqttUrl.parse(settings.broker), chance)


async def _listen(settings: BridgeSettings, address: Address, chance: Chance) -> None:
    identity, gate = settings.tls_identity, UplinkGate()
    transport = EndpointTransport(
        batch_bytes_max=settings.batch_bytes_max,
        connections_max=settings.connections_max,
        tls=identity and replace(identity, site_authority=settings.site_authority),
        gate=gate,
    )
    service = UplinkService(settings, transport.publish, chance=chance)
    fence = MoveFence(service.client)
    async with (
        service,
        observable(BridgeMetrics(service, transport), settings.metrics_listen) as metrics_at,
        _sites(settings, service, transport.forget, gate) as further,
    ):
        if identity is not None:
            uses_roles = read_certificate(identity.certificate).role is not None
            roles = EdgeRoles(service.client, uses_roles=uses_roles, edges_without_role=settings.edges_without_role)
            gate.checks.append(roles.check)
        try:
            listening = await transport.start(service, address)
        except OSError as error:
            raise BridgeConfigError(
                f"listen = {address}: {error.strerror or error}", hint="choose another port, or stop what uses it"
            ) from error
        try:
            core = list(settings.core)
            announce_ready(settings.ready_file, listen=str(listening), core=core, metrics=metrics_at, **further)
            _log.info("bridge_listens", address=str(listening), core=settings.core)
            raise await fence.until_closed()
        finally:
            await service.drain()
            await transport.close()
            _log.info("bridge_stopped", **service.stats.to_log())


async def _subscribe(settings: BridgeSettings, broker: MqttUrl, chance: Chance) -> None:
    transport = BrokerTransport(
        broker,
        tls=settings.broker_tls,
        shared=settings.shared_subscription,
        batch_bytes_max=settings.batch_bytes_max,
        chance=chance,
    )

    service = UplinkService(settings, transport.publish, chance=chance)
    fence = MoveFence(service.client)
    async with (
        service,
        observable(BridgeMetrics(service, transport), settings.metrics_listen) as metrics_at,
        _sites(settings, service, transport.forget, gate := UplinkGate()) as further,
    ):

        def ready() -> None:
            core = list(settings.core)
            announce_ready(
                settings.ready_file, listen=None, broker=str(broker), core=core, metrics=metrics_at, **further
            )

        async def serve() -> None:
            await gate.opened.wait()
            await transport.run(service, ready)

        running, closed = asyncio.create_task(serve()), asyncio.create_task(fence.until_closed())
        try:
            await asyncio.wait((running, closed), return_when=asyncio.FIRST_COMPLETED)
            if closed.done():
                raise closed.result()
        finally:
            closed.cancel()
            await service.drain()
            running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await running
            _log.info("bridge_stopped", **service.stats.to_log())


@contextlib.asynccontextmanager
async def _sites(
    settings: BridgeSettings, service: UplinkService, forget: Callable[[str], None], gate: UplinkGate
) -> AsyncIterator[dict[str, str | None]]:
    """Serve site enrolment, and yield its entries for the ready file."""
    if settings.site_authority is None and settings.join_listen is None:
        yield {}
        return
    from tidegate_bridge.sites.enrolment import Sites  # noqa: PLC0415 # other bridges need not load cryptography

    service.forget = forget
    async with Sites(settings, service, gate).serving() as listening:
        yield {"join_listen": listening}
