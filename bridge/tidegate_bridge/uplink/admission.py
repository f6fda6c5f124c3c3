"""Decides which certificates may open an uplink."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from fnmatch import fnmatchcase

from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import StreamReader
from tidegate_runtime.tls.certificates import Certificate
from tidegate_wire.errors import RefusedError, UnreachableError
from tidegate_wire.uplink.event import EDGES_STREAM


class UplinkGate:
    """The checks that an edge must pass after the TLS handshake. The bridge's subsystems add theirs when they start."""

    def __init__(self) -> None:
        self.checks: list[Callable[[Certificate], Awaitable[None]]] = []
        self.closed_because = self.closed_code = ""
        """Why no edge is admitted at present, and the `ClosedCode` if that has one. Empty while the gate is open."""
        self.opened = asyncio.Event()
        self.open()

    def open(self) -> None:
        """Admit edges."""
        self.closed_because = self.closed_code = ""
        self.opened.set()

    def close(self, reason: str, code: str = "") -> None:
        """Admit no edge, and take no message from those that are connected."""
        self.closed_because, self.closed_code = reason, code
        self.opened.clear()

    def status(self) -> dict[str, str]:
        """Return the fields with which the join listener reports the gate's state."""
        return {"closed": self.closed_because, "closed_code": self.closed_code}

    def check_open(self) -> None:
        """Raise `UnreachableError` while no edge is admitted."""
        if self.closed_because:
            raise UnreachableError(self.closed_because)

    async def check_edge(self, certificate: Certificate) -> None:
        """Raise `RefusedError` if this certificate opens no uplink, and another `TidegateError` if that is unknown."""
        for check in self.checks:
            await check(certificate)


class EdgeRoles:
    """Admits certificates with the role `edge`.

    A certificate without a role may belong to a reader, to a device, or to an edge that was set up without roles. If
    the bridge's own certificate has a role, the bridge admits it only for an edge that has reported to this cluster
    before, or that the setting `edges_without_role` names.
    """

    def __init__(self, client: KafkaClient, *, uses_roles: bool, edges_without_role: Sequence[str]) -> None:
        self._patterns = edges_without_role if uses_roles else ("*",)
        self._reports = StreamReader(client, EDGES_STREAM)
        self._reading = asyncio.Lock()
        self._reported: set[bytes | None] = set()

    async def check(self, certificate: Certificate) -> None:
        """Return if the certificate is meant for an edge.

        Raises:
            RefusedError: it is not.
            TidegateError: the answer depends on `tidegate.edges`, which can't be read.
        """
        name = certificate.name or ""
        if certificate.device_of is not None:
            raise RefusedError(f"the certificate of {name} is a device's, but an uplink needs an edge's certificate")
        if certificate.role not in (None, "edge"):
            raise RefusedError(
                f"the certificate of {name} has the role {certificate.role}, but an uplink needs an edge's certificate"
            )
        if certificate.role == "edge" or any(fnmatchcase(name, pattern) for pattern in self._patterns):
            return
        if not await self._has_reported(name.encode()):
            raise RefusedError(
                f"the certificate of {name} has no role; for an edge, run `tidegate pki issue NAME --renew --role edge`"
                " or add it to the bridge's edges_without_role"
            )

    async def _has_reported(self, edge: bytes) -> bool:
        async with self._reading:
            if edge not in self._reported:
                async for records in self._reports.read_on():
                    for record in records:
                        (self._reported.add if record.value else self._reported.discard)(record.key)
        return edge in self._reported
