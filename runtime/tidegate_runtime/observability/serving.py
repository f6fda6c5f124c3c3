"""Starts a component's metrics and health endpoint, if its settings ask for one."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import structlog

from tidegate_runtime.address import Address
from tidegate_runtime.observability.metric import Observed
from tidegate_runtime.readiness import report_start
from tidegate_runtime.tasks import spawn
from tidegate_wire.errors import ConfigError
lazy from tidegate_runtime.observability.endpoint import ObservabilityEndpoint

_log = structlog.get_logger()


@asynccontextmanager
async def observable(observed: Observed, listen: str | None) -> AsyncIterator[str | None]:
    """Serve a component's metrics and health on `listen` (HOST:PORT) unless it is None, and yield the bound address.

    With or without `listen`, systemd learns when the component works.

    Raises:
        ConfigError: the address can't be listened on.
    """
    reporting = spawn(report_start(observed.readiness))
    try:
        async with _served(observed, listen) as address:
            yield address
    finally:
        reporting.cancel()


@asynccontextmanager
async def _served(observed: Observed, listen: str | None) -> AsyncIterator[str | None]:
    if listen is None:
        yield None
        return
    endpoint = ObservabilityEndpoint(observed)
    try:
        address = str(await endpoint.start(Address.parse(listen)))
    except OSError as error:
        raise ConfigError(
            f"metrics_listen: {listen} can't be listened on: {error.strerror or error}",
            hint="choose another --metrics-listen",
        ) from error
    _log.info("metrics_served", part=observed.part, url=f"http://{address}/metrics")
    try:
        yield address
    finally:
        await endpoint.close()
