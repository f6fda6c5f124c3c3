"""Answers `/metrics`, `/healthz` and `/readyz` for one component.

prometheus_client formats the metrics, and adds those of the process and the interpreter. It takes about ten
microseconds per sample, which adds up on a node with thousands of partitions, so it runs in a thread on a snapshot.
"""

import asyncio
import json
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from http import HTTPStatus
from importlib.metadata import PackageNotFoundError, version
from itertools import accumulate
from typing import Final, NamedTuple

import structlog
from prometheus_client import CollectorRegistry, PlatformCollector, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4, generate_latest
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.openmetrics import exposition as openmetrics
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from tidegate_runtime.address import Address
from tidegate_runtime.observability.http import HttpLimits, HttpRequest, HttpServer, Response
from tidegate_runtime.observability.metric import Distribution, Kind, Metric, Observed, Reading, gauge
from tidegate_runtime.tls.identity import certificate_expiries, certificates_in_use

BUILD_INFO: Final = gauge(
    "tidegate_build_info", "Always 1; the labels say which component and version is running.", "part", "version"
)
RESTART_PENDING: Final = gauge(
    "tidegate_restart_pending", "1 if the installed version differs from the running one.", "installed"
)
CERTIFICATE_EXPIRY: Final = gauge(
    "tidegate_certificate_expiry_timestamp_seconds",
    "When a certificate in use expires (Unix time); for a file of CAs, when the last of them does.",
    "file",
    "name",
)
CA_EXPIRY: Final = gauge("tidegate_ca_expiry_timestamp_seconds", "When a trusted CA expires (Unix time).", "name")

_RUNNING: Final = version("tidegate")
"""The running version: this module is imported when the component starts."""


class Exposition(NamedTuple):
    """A scrape's answer."""

    content_type: str
    body: bytes


class _ReadingCollector(Collector):
    """Adapts a component's readings to prometheus_client's collector interface."""

    def __init__(self, readings: Iterable[Reading]) -> None:
        self._readings = readings

    def collect(self) -> Iterator[Family]:
        """One family for each reading."""
        for reading in self._readings:
            yield _family(reading)


def wants_openmetrics(accept: str) -> bool:
    """Whether an Accept header names OpenMetrics; Prometheus names it first when it can read it."""
    media_types = (choice.partition(";") for choice in accept.lower().split(","))
    return any(
        name.strip() == "application/openmetrics-text" and "q=0" not in parameters.replace(" ", "").split(";")
        for name, _, parameters in media_types
    )


def render(part: str, readings: Sequence[Reading], accept: str) -> Exposition:
    """Format the component's readings, with the metrics of its build, process and interpreter."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_ReadingCollector([*readings, *_of_process(part)]))
    ProcessCollector(registry=registry)
    PlatformCollector(registry=registry)
    if wants_openmetrics(accept):
        return Exposition(openmetrics.CONTENT_TYPE_LATEST, openmetrics.generate_latest(registry))  # type: ignore[no-untyped-call]
    return Exposition(CONTENT_TYPE_PLAIN_0_0_4, generate_latest(registry))


def _of_process(part: str) -> list[Reading]:
    try:
        installed = version("tidegate")
    except PackageNotFoundError:  # pip is in the middle of an upgrade
        installed = _RUNNING
    ends = [((str(path), one.name or ""), one.ends.timestamp()) for path, one in certificates_in_use()]
    return [
        BUILD_INFO.each([((part, _RUNNING), 1.0)]),
        RESTART_PENDING.by({installed: float(installed != _RUNNING)}),
        CERTIFICATE_EXPIRY.each(ends),
        CA_EXPIRY.by({one.name: one.expires_ms / 1000 for one in certificate_expiries() if one.is_ca}),
    ]


def _family(reading: Reading) -> Family:
    metric, samples = reading
    if metric.kind is Kind.HISTOGRAM:
        histograms = HistogramMetricFamily(metric.name, metric.help, labels=metric.labels)
        for labels, value in samples:
            assert isinstance(value, Distribution), metric.name
            histograms.add_metric(labels, _buckets(value), value.total)
        return histograms
    return _number_family(metric, samples)


def _number_family(metric: Metric, samples: Sequence[tuple[tuple[str, ...], float | Distribution]]) -> Family:
    family: CounterMetricFamily | GaugeMetricFamily
    if metric.kind is Kind.COUNTER:
        family = CounterMetricFamily(metric.name, metric.help, labels=metric.labels)
    else:
        family = GaugeMetricFamily(metric.name, metric.help, labels=metric.labels)
    for labels, value in samples:
        assert not isinstance(value, Distribution), metric.name
        family.add_metric(labels, value)
    return family


def _buckets(distribution: Distribution) -> list[tuple[str, float]]:
    """Return cumulative bucket counts, as Prometheus expects them."""
    names = map(floatToGoString, (*distribution.bounds, math.inf))
    return [*zip(names, map(float, accumulate(distribution.counts)), strict=True)]


ANSWER_TIMEOUT_S: Final = 10.0
"""Prometheus's default scrape timeout, after which nobody would receive the answer."""

_ALLOWED: Final = "GET, HEAD"

_log = structlog.get_logger()


class ObservabilityEndpoint:
    """One component's HTTP endpoint. Call `start`, and later `close`."""

    def __init__(self, observed: Observed, limits: HttpLimits | None = None) -> None:
        self._observed = observed
        self._server = HttpServer(self._answer, limits)
        self._one_scrape = asyncio.Lock()
        """Serializes scrapes, so that a dozen scrapers cause no higher peak load than one."""
        self._routes: dict[str, Callable[[HttpRequest], Awaitable[Response]]] = {
            "/metrics": self._metrics,
            "/healthz": self._healthz,
            "/readyz": self._readyz,
        }

    async def start(self, address: Address) -> Address:
        """Start listening, and return the bound address.

        Raises:
            OSError: the address can't be listened on.
        """
        return await self._server.start(address)

    async def close(self) -> None:
        """Stop listening."""
        await self._server.close()

    async def _answer(self, request: HttpRequest) -> Response:
        route = self._routes.get(request.path)
        if route is None:
            paths = ", ".join(self._routes)
            return Response(status=HTTPStatus.NOT_FOUND, body=f"there is no such page; there are {paths}\n".encode())
        if request.method not in ("GET", "HEAD"):
            return Response(
                status=HTTPStatus.METHOD_NOT_ALLOWED, body=f"only {_ALLOWED} are answered\n".encode(), allow=_ALLOWED
            )
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                return await route(request)
        except TimeoutError:
            text = f"no answer within {ANSWER_TIMEOUT_S:g} s\n"
            return Response(status=HTTPStatus.SERVICE_UNAVAILABLE, body=text.encode())
        except Exception:
            _log.exception("observability_failed", path=request.path)
            return Response(status=HTTPStatus.INTERNAL_SERVER_ERROR, body=b"failed; see the component's log\n")

    async def _metrics(self, request: HttpRequest) -> Response:
        async with self._one_scrape:
            readings = await self._observed.read()
            text = await asyncio.to_thread(render, self._observed.part, readings, request.accept)
        return Response(content_type=text.content_type, body=text.body)

    async def _healthz(self, _request: HttpRequest) -> Response:
        return Response(body=b"ok\n")

    async def _readyz(self, _request: HttpRequest) -> Response:
        readiness = await self._observed.readiness()
        is_ready = not readiness.missing
        fields = {"ready": is_ready, "missing": readiness.missing, "details": dict(readiness.details)}
        return Response(
            status=HTTPStatus.OK if is_ready else HTTPStatus.SERVICE_UNAVAILABLE,
            content_type="application/json",
            body=json.dumps(fields, ensure_ascii=False).encode() + b"\n",
        )
