"""Sites join here, renew their certificates and are revoked (`tidegate_runtime.enrolment` has the protocol).

The bridge signs with the site authority, which only bridges believe: neither a stolen site nor this key opens the
core. All that has to be remembered is in the stream `tidegate.sites`, so any bridge may be asked.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final, cast

import structlog
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_public_key

from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka.api import TopicSpec
from tidegate_bridge.kafka.internal_streams import TOPIC as COMPACTED
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.sites import est
from tidegate_bridge.uplink.admission import UplinkGate
from tidegate_bridge.uplink.service import UplinkService
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment import ANSWER_TIMEOUT_S, FOLLOW_INTERVAL_S, SITES_STREAM, WAIT_S
from tidegate_runtime.enrolment.register import Register
from tidegate_runtime.enrolment.renewal import keep_renewed
from tidegate_runtime.enrolment.signing import PublicKey, Signer, Statement, fingerprint, hosts_of, pem, read_pem
from tidegate_runtime.tls.acceptor import REVIEW_INTERVAL_S, TlsAcceptor
from tidegate_runtime.tls.certificates import REVOKED, Certificate
from tidegate_runtime.tls.identity import ListenerContext
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.uplink.event import EDGES_STREAM, partition_for
from tidegate_wire.uplink.topics import is_edge_id

LATE_MAX: Final = timedelta(days=365)
"""So long after its end a certificate is still renewed: a site may be off for a season, not be found in a drawer."""

CHECK_INTERVAL_S: Final = 86_400

QUESTION_BYTES_MAX: Final = 8_192
STRANGERS_MAX: Final = 256
"""Connections without a certificate, and as many handshakes; the oldest makes room."""
REFUSALS_LOGGED_MAX: Final = 20
"""In a minute."""

_TOPIC: Final = TopicSpec(
    partitions=1, configs={"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
)
_NEW_TOKEN: Final = "`tidegate site add` makes a new token"

Answer = Mapping[str, object]

_log = structlog.get_logger()


class Sites:
    """Follows the register, and answers questions."""

    def __init__(self, settings: BridgeSettings, service: UplinkService, gate: UplinkGate) -> None:
        """`gate` is closed until it is known who is revoked.

        Raises:
            ConfigError: a file can't be used.
        """
        identity, authority = settings.tls_identity, settings.site_authority
        if identity is None or authority is None:
            raise ConfigError(
                "sites need site_authority, tls_certificate, tls_key and tls_authorities",
                hint="`tidegate site init` and `tidegate pki issue` make the files",
            )
        self._signer = Signer.read(authority, authority)
        self._identity, self._authorities = identity, identity.authorities
        self._devices = self._signer.named("Tidegate devices")
        """Edges believe it and not the site authority, so that no site opens another."""
        self._context = ListenerContext.of(
            identity.certificate,
            identity.key,
            (identity.authorities, authority),
            lenient=True,
            further=pem(self._devices.certificate).decode(),
        )
        self._settings, self._client, self._is_read = settings, service.client, gate.opened
        self._gate = gate
        gate.close("the core has not said yet who is revoked")
        self._lifetime = timedelta(days=settings.site_certificate_days)
        self._register = Register(identity.authorities, REVOKED)
        self._forget, service.shut_out = service.forget, self._register.removed
        self._reading = asyncio.Lock()
        self._news = asyncio.Event()

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[str | None]:
        """Gives the address that `join_listen` became.

        Raises:
            ConfigError: it can't be listened on.
        """
        async with AsyncExitStack() as stack:
            stack.callback(asyncio.create_task(self._follow(), name="sites").cancel)
            stack.callback(asyncio.create_task(keep_renewed(self._identity, self._ask_self)).cancel)
            listen = self._settings.join_listen
            desk = _Desk(self._answer)
            yield listen and await stack.enter_async_context(desk.open(Address.parse(listen), self._context))

    async def _follow(self) -> None:
        said = ""
        while True:
            try:
                await self._read()
                said = ""
            except TidegateError as error:
                if not said:
                    _log.warning("sites_not_read", reason=str(error), lets_edges_in=self._is_read.is_set())
                said = str(error)
            await asyncio.sleep(FOLLOW_INTERVAL_S)

    async def _read(self) -> None:
        register = self._register
        async with self._reading:
            await self._partitions(SITES_STREAM, _TOPIC)
            while True:
                version = REVOKED.version
                fetched = await self._client.fetch(SITES_STREAM, 0, register.position)
                if fetched.error_code is ErrorCode.offset_out_of_range:
                    register.position = await self._client.earliest_offset(SITES_STREAM, 0)
                    continue
                removed = set(register.removed)
                has_moved = register.read(fetched.records)
                for site in filter(is_edge_id, register.removed - removed):
                    self._forget(site)
                if REVOKED.version != version:
                    self._news.set()
                    self._news = asyncio.Event()
                if not has_moved or register.position >= fetched.high_watermark:
                    break
        self._gate.open()

    async def _partitions(self, stream: str, spec: TopicSpec) -> int:
        found = self._client.partition_count(stream) or (await self._client.ensure_topics({stream: spec}))[stream]
        if isinstance(found, CoreRefused):
            raise found
        return found

    async def _write(self, stream: str, partition: int, key: str, fields: Answer | None) -> None:
        builder = RecordBatchBuilder()
        builder.append(time.time_ns() // 1_000_000, key.encode(), json.dumps(fields).encode() if fields else None)
        await self._client.produce(stream, partition, builder.build())

    async def _answer(self, question: Mapping[str, Any], shown: bytes | None) -> Answer:
        asked = question.get("ask")
        if asked == "authorities":
            return {"authorities": b"".join(map(pem, read_pem(self._authorities))).decode()}
        if asked == "cacerts":
            return {"certificate": (pem(self._signer.certificate) + pem(self._devices.certificate)).decode()}
        if asked == "check" and shown is not None:
            return await self._check(shown, question)
        if asked == "reenrol":
            return await self._reenrol(shown, _public_key(str(question.get("key"))))
        signed = str(question.get("statement"))
        statement = Statement.verified(signed, read_pem(self._authorities))
        if statement.expires_s < time.time():
            ended = datetime.fromtimestamp(statement.expires_s, UTC)
            hint = _NEW_TOKEN if statement.nonce else "is the clock of this machine right?"
            raise RefusedError(f"the token ended at {ended:%Y-%m-%d %H:%M} UTC", hint=hint)
        await self._read()
        match asked, statement.kind:
            case ("join", "join") | ("enrol", "enrol"):
                return await self._join(statement, signed, _public_key(str(question.get("key"))))
            case "revoke", "revoke" | "remove":
                return await self._revoke(statement, signed)
            case "list", "list":
                register = self._register
                return {"joined": register.joined, "revoked": REVOKED.until_s, "removed": sorted(register.removed)}
        raise RefusedError("the token is for something else")

    async def _join(self, token: Statement, signed: str, key: PublicKey) -> Answer:
        """The same key may use a token again: its answer may have been lost."""
        if REVOKED.has(token.name, token.starts_s):
            raise RefusedError(f"{token.name} was revoked after this token was made", hint=_NEW_TOKEN)
        if token.nonce not in self._register.keys:
            await self._write(SITES_STREAM, 0, token.name, {"statement": signed, "key": fingerprint(key)})
            await self._read()
        first = self._register.keys.get(token.nonce)
        if first is None:
            raise UnreachableError("the core does not show yet what it was given")
        if first != fingerprint(key):
            raise RefusedError(
                f"another machine has joined as {token.name} with this token",
                hint=f"if it is none of yours, `tidegate site revoke {token.name}`; {_NEW_TOKEN}",
            )
        starts, (site, _, device) = datetime.fromtimestamp(token.starts_s, UTC), token.name.partition("/")
        if token.kind == "enrol":
            _log.info("device_enrolled", site=site, device=device)
            return self._certify_device(site, device, key, starts)
        _log.info("site_joined", site=site)
        certificate = self._certify(site, key, starts, token.hosts)
        return {"certificate": certificate, "devices": pem(self._devices.certificate).decode()}

    async def _reenrol(self, der: bytes | None, key: PublicKey) -> Answer:
        """The new certificate begins when the old one did, so that one revocation voids both."""
        if der is None or not self._devices.has_issued(x509.load_der_x509_certificate(der)):
            raise RefusedError(
                "to renew, a device shows the certificate that it has enrolled for",
                hint="curl --cert and --key; one of a list gets a new one by `tidegate site devices --renew`",
            )
        await self._read()
        shown = Certificate.decode(der)
        if self._context.is_revoked(shown):
            raise RefusedError(f"{shown.full_name} is refused: its certificate is revoked", hint=_NEW_TOKEN)
        _log.info("device_certificate_renewed", site=shown.device_of, device=shown.name)
        return self._certify_device(str(shown.device_of), str(shown.name), key, shown.starts)

    def _certify_device(self, site: str, device: str, key: PublicKey, starts: datetime) -> Answer:
        ends = self._devices.certificate.not_valid_after_utc
        made = self._devices.certify(device, key, starts=starts, ends=ends, device_of=site)
        return {"certificate": pem(made).decode()}

    async def _revoke(self, statement: Statement, signed: str) -> Answer:
        await self._write(SITES_STREAM, 0, statement.name, {"statement": signed})
        await self._read()
        _log.warning("revoked", name=statement.name)
        if statement.kind == "remove":
            await asyncio.sleep(FOLLOW_INTERVAL_S + 2 * REVIEW_INTERVAL_S)  # until no bridge hears the site any more
            partition = partition_for(statement.name, await self._partitions(EDGES_STREAM, COMPACTED))
            await self._write(EDGES_STREAM, partition, statement.name, None)
        return {}

    async def _check(self, der: bytes, question: Mapping[str, Any]) -> Answer:
        if not self._is_read.is_set():
            await self._read()
        if "successor" in question:
            return self._succession(der, str(question["successor"]))
        shown, seen, wait = Certificate.decode(der), question.get("seen"), bool(question.get("wait"))
        again_s = min(self._lifetime.total_seconds() / 6, CHECK_INTERVAL_S)
        answer = self._news_for(shown, seen) | self._renewal(shown, x509.load_der_x509_certificate(der))
        with suppress(TimeoutError):
            async with asyncio.timeout(min(again_s, WAIT_S)):
                while wait and not answer:
                    await self._news.wait()
                    answer = self._news_for(shown, seen)
        return answer | {"again_s": 0 if wait else again_s}

    async def _ask_self(self, question: Mapping[str, Any]) -> Answer:
        """It can't wait for the register: the core may refuse this bridge until it is renewed."""
        if "successor" not in question:
            return {"again_s": CHECK_INTERVAL_S}
        own = read_pem(self._identity.certificate)[0]
        return self._succession(own.public_bytes(Encoding.DER), question["successor"])

    def _succession(self, der: bytes, sealed: str) -> Answer:
        """For a node or a bridge."""
        self._check_standing(Certificate.decode(der))
        successor, due_s = self._signer.unseal(sealed, of=x509.load_der_x509_certificate(der))
        if (left_s := due_s - time.time()) > 0:
            return {"again_s": min(left_s, CHECK_INTERVAL_S)}
        return {"certificate": pem(successor).decode(), "again_s": 0}

    def _check_standing(self, shown: Certificate) -> None:
        is_site = shown.role in (None, "edge")
        hint = _NEW_TOKEN if is_site else f"`tidegate pki issue {shown.name} --renew` makes new files"
        if objection := self._context.objection(shown):
            raise RefusedError(f"{shown.name} is refused: {objection}", hint=hint)
        if datetime.now(UTC) - shown.ends > LATE_MAX:
            raise RefusedError(f"the certificate of {shown.name} ended more than a year ago", hint=hint)

    def _news_for(self, shown: Certificate, seen: object) -> dict[str, object]:
        self._check_standing(shown)
        revoked = self._register.revoked_at(shown.name or "")
        mark = sum(revoked.values())  # it grows with every revocation, and is the same at every bridge
        return {} if seen in (None, mark) else {"revoked": revoked, "seen": mark}

    def _renewal(self, shown: Certificate, certificate: x509.Certificate) -> dict[str, object]:
        """It keeps the key, so that one file changes, and the beginning, by which it is revoked."""
        due = min(datetime.now(UTC) + self._lifetime * 2 / 3, self._signer.certificate.not_valid_after_utc)
        if shown.ends >= due or not self._signer.has_issued(certificate):
            return {}
        _log.info("site_certificate_renewed", site=shown.name)
        key = cast("PublicKey", certificate.public_key())
        return {"certificate": self._certify(shown.name or "", key, shown.starts, hosts_of(certificate))}

    def _certify(self, name: str, key: PublicKey, starts: datetime, hosts: Sequence[str]) -> str:
        ends = datetime.now(UTC) + self._lifetime
        return pem(self._signer.certify(name, key, starts=starts, ends=ends, hosts=hosts, role="edge")).decode()


def _public_key(text: str) -> PublicKey:
    with suppress(ValueError, UnsupportedAlgorithm):
        key = load_pem_public_key(text.encode())
        if isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1):
            return key
        if isinstance(key, rsa.RSAPublicKey) and key.key_size >= 2_048:
            return key
    raise RefusedError("the key is no public key on P-256 or P-384, nor of RSA with 2,048 bits or more")


class _Desk:
    """The listener. Strangers share a few places; each certificate has two: one waits, and `tidegate doctor` asks."""

    def __init__(self, answer: Callable[[Mapping[str, Any], bytes | None], Awaitable[Answer]]) -> None:
        self.answer = answer
        self._visits: dict[bytes | None, list[_Visit]] = {}
        self._minute, self._refusals = 0.0, 0

    @asynccontextmanager
    async def open(self, address: Address, context: ListenerContext) -> AsyncIterator[str]:
        acceptor = TlsAcceptor(context, lambda: _Visit(self), handshakes_max=STRANGERS_MAX, on_refused=self.refused)
        try:
            server = await asyncio.get_running_loop().create_server(acceptor, address.host, address.port)
        except OSError as error:
            raise ConfigError(f"join_listen = {address}: {error.strerror}", hint="choose another port") from error
        try:
            yield str(Address(*server.sockets[0].getsockname()[:2]))
        finally:
            server.close()
            acceptor.close()
            for visit in [visit for visits in self._visits.values() for visit in visits]:
                visit.transport.abort()

    def enter(self, visit: _Visit) -> None:
        visits = self._visits.setdefault(visit.shown, [])
        visits.append(visit)
        for oldest in visits[: -(2 if visit.shown else STRANGERS_MAX)]:
            oldest.transport.abort()

    def leave(self, visit: _Visit) -> None:
        self._visits[visit.shown].remove(visit)
        if not self._visits[visit.shown]:
            del self._visits[visit.shown]

    def refused(self, peer: str, reason: str) -> None:
        minute = time.monotonic() // 60
        self._minute, self._refusals = minute, self._refusals + 1 if minute == self._minute else 1
        if self._refusals <= REFUSALS_LOGGED_MAX:
            _log.warning("site_refused", peer=peer, reason=reason)


class _Visit(asyncio.BufferedProtocol):
    """One question, and its answer."""

    def __init__(self, desk: _Desk) -> None:
        self._desk = desk
        self._buffer = bytearray(QUESTION_BYTES_MAX)
        self._filled = 0
        self._task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.shown: bytes | None = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
        patience_s = ANSWER_TIMEOUT_S + (WAIT_S if self.shown else 0)
        self._deadline = asyncio.get_running_loop().call_later(patience_s, self.transport.abort)
        self._desk.enter(self)

    def get_buffer(self, _size_hint: int) -> memoryview:
        return memoryview(self._buffer)[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self._filled += nbytes
        received = bytes(self._buffer[: self._filled])
        if self._task is not None:
            self.transport.abort()
        elif received[:1].isupper():
            self._take_http(received)
        elif self._filled == QUESTION_BYTES_MAX:
            self.transport.abort()
        elif received.endswith(b"\n"):
            self._task = asyncio.create_task(self._respond(None))

    def _take_http(self, received: bytes) -> None:
        try:
            if request := est.read_request(received, bytes_max=QUESTION_BYTES_MAX):
                self._task = asyncio.create_task(self._respond(request))
        except est.BadRequestError as error:
            self._note_refusal(error)
            self._end_with(error.response)

    def connection_lost(self, _error: Exception | None) -> None:
        self._deadline.cancel()
        self._desk.leave(self)
        if self._task is not None:
            self._task.cancel()

    async def _respond(self, http: est.Request | None) -> None:
        try:
            answer = await self._desk.answer(http.question if http else self._question(), self.shown)
        except TidegateError as error:
            self._note_refusal(error)
            answer = {"error": str(error), "hint": error.hint, "passes": type(error) is not RefusedError}
        self._end_with(http.response(answer) if http else json.dumps(answer).encode() + b"\n")

    def _note_refusal(self, error: TidegateError) -> None:
        peer = self.transport.get_extra_info("peername")
        self._desk.refused(str(peer and Address(*peer[:2])), str(error))

    def _end_with(self, answer: bytes) -> None:
        self.transport.write(answer)
        self.transport.close()

    def _question(self) -> dict[str, Any]:
        try:
            return dict(json.loads(self._buffer[: self._filled]))
        except (ValueError, TypeError, RecursionError) as error:
            raise RefusedError("a question is a JSON object on one line") from error
