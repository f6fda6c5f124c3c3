"""Enrols sites, renews their certificates and revokes them. `tidegate_runtime.enrolment` defines the protocol.

The bridge signs with the site CA, which only bridges trust. So neither a stolen site nor this CA's key gives access to
the core. The site list is in the stream `tidegate.sites`, so any bridge can answer. A bridge that has only the site
CA's certificate admits sites and follows revocations like any other, and leaves signing to the bridge in `join`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any, Final, cast

import structlog
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_public_key

from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.sites.follower import SiteListFollower, default_copy_file
from tidegate_bridge.sites.listener import Answer, JoinListener
from tidegate_bridge.sites.servers import Servers
from tidegate_bridge.uplink.admission import UplinkGate
from tidegate_bridge.uplink.service import UplinkService
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment import FOLLOW_INTERVAL_S, NEW_SERVER_TOKEN, WAIT_S
from tidegate_runtime.enrolment.renewal import asking, keep_renewed
from tidegate_runtime.enrolment.signing import PublicKey, Signer, Statement, fingerprint, hosts_of, pem, read_pem
from tidegate_runtime.enrolment.site_list import SERVERS, SiteRecord
from tidegate_runtime.tls.acceptor import REVIEW_INTERVAL_S
from tidegate_runtime.tls.certificates import REVOKED, Certificate
from tidegate_runtime.tls.identity import ListenerContext
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError

LATE_MAX: Final = timedelta(days=365)
"""How long after expiry a certificate can be renewed. That covers a seasonal site, but not long-abandoned hardware."""

CHECK_INTERVAL_S: Final = 86_400

PAGE_RECORDS_MAX: Final = 1_000
"""The most records in one answer to `records`."""

_NEW_TOKEN: Final = "`tidegate site add` makes a new token"

_log = structlog.get_logger()


class Sites:
    """Answers the requests at `join_listen`."""

    def __init__(self, settings: BridgeSettings, service: UplinkService, gate: UplinkGate) -> None:
        """`gate` stays closed until the site list has been read.

        Raises:
            ConfigError: a file can't be used.
        """
        identity, authority = settings.tls_identity, settings.site_authority
        if identity is None or authority is None:
            raise ConfigError(
                "sites need site_authority, tls_certificate, tls_key and tls_authorities",
                hint="`tidegate site init` and `tidegate pki issue` make the files",
            )
        site_ca = read_pem(authority)[0]
        has_key = settings.join is None or b"PRIVATE KEY" in authority.read_bytes()
        signer = Signer.read(authority, authority) if has_key else None
        self._identity, self._authorities = identity, identity.authorities
        self._signers = None if signer is None else (signer, signer.named("Tidegate devices"))
        self._context = ListenerContext.of(
            identity.certificate,
            identity.key,
            (identity.authorities, authority),
            lenient=True,
            further=pem(self._devices.certificate).decode() if has_key else "",
        )
        self._settings, self._gate = settings, gate
        self._lifetime = timedelta(days=settings.site_certificate_days)
        self._issuer = Certificate.decode(site_ca.public_bytes(Encoding.DER)).serial.issuer
        file = settings.site_list_file or default_copy_file(identity.certificate)
        self._list = SiteListFollower(
            service.client, gate, authorities=identity.authorities, file=file, forget=service.forget
        )
        service.shut_out = self._list.known.removed
        gate.checks.append(self._check_listed)
        self._servers = Servers(settings, service.client, self._list)

    @property
    def _signer(self) -> Signer:
        """The site CA."""
        return self._require_signers()[0]

    @property
    def _devices(self) -> Signer:
        """The device CA. Edges trust it instead of the site CA, so one site's certificate can't access another site."""
        return self._require_signers()[1]

    def _require_signers(self) -> tuple[Signer, Signer]:
        if self._signers is None:
            raise UnreachableError(
                "this bridge signs no certificates, because it does not have the site CA's key",
                hint=f"use the bridge at {self._settings.join}",
            )
        return self._signers

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[str | None]:
        """Listen at `join_listen`, and yield the bound address.

        Raises:
            ConfigError: it can't be listened on.
        """
        async with AsyncExitStack() as stack:
            stack.callback(asyncio.create_task(self._list.run(), name="sites").cancel)
            ask = self._ask_self if self._signers else asking(str(self._settings.join), self._identity)
            stack.callback(asyncio.create_task(keep_renewed(self._identity, ask)).cancel)
            listen = self._settings.join_listen
            listener = JoinListener(self._answer)
            yield listen and await stack.enter_async_context(listener.open(Address.parse(listen), self._context))

    async def _check_listed(self, shown: Certificate) -> None:
        """Raise `UnreachableError` if the site list is out of date, which a joined site's certificate may reveal."""
        if shown.serial.issuer == self._issuer:
            await self._list.note_joined(shown)
        self._gate.check_open()

    async def _answer(self, question: Mapping[str, Any], shown: bytes | None) -> Answer:
        asked = question.get("ask")
        if asked == "authorities":
            return {"authorities": b"".join(map(pem, read_pem(self._authorities))).decode()}
        if asked == "cacerts":
            # An EST client trusts only these from now on, so they include the CA of the bridge's own certificate.
            anchors = [*read_pem(self._authorities), self._signer.certificate, self._devices.certificate]
            return {"certificate": b"".join(dict.fromkeys(map(pem, anchors))).decode()}
        if asked == "status":
            return {"closed": self._gate.closed_because}
        if asked == "check" and shown is not None:
            return await self._check(shown, question)
        if asked == "reenrol":
            return await self._reenrol(shown, _public_key(str(question.get("key"))))
        signed = str(question.get("statement"))
        statement = self._verified(signed)
        await self._list.read()
        if asked in ("gateway", "apply", "collect", "deliver"):
            return await self._answer_about_server(question, statement)
        match asked, statement.kind:
            case ("join", "join") | ("enrol", "enrol"):
                return await self._join(statement, signed, _public_key(str(question.get("key"))))
            case "revoke", "revoke" | "remove":
                return await self._revoke(statement, signed)
            case "list", "list":
                known = self._list.known
                return {"joined": known.joined, "revoked": REVOKED.until_s, "removed": sorted(known.removed)}
            case "records", "list":
                await self._list.note_version(question.get("version"))
                return self._page(question.get("offset"))
            case "sync", "sync":
                return await self._sync(question.get("records"))
        raise RefusedError("the token is for something else")

    async def _answer_about_server(self, question: Mapping[str, Any], statement: Statement) -> Answer:
        self._gate.check_open()  # an outdated list may lack the use of a token
        match question["ask"], statement.kind:
            case "gateway", "list":
                return await self._servers.describe()
            case "gateway", _:
                return await self._servers.inspect(statement, question.get("port"))
            case "apply", _:
                return self._servers.apply(statement, question)
            case "collect", "sync":
                return await self._servers.collect(self._verified(str(question.get("token"))))
            case "deliver", "sync":
                return await self._servers.deliver(self._verified(str(question.get("token"))), question)
        raise RefusedError("the token is for something else")

    def _verified(self, signed: str) -> Statement:
        statement = Statement.verified(signed, read_pem(self._authorities))
        if statement.expires_s < time.time():
            ended = datetime.fromtimestamp(statement.expires_s, UTC)
            hint = _NEW_TOKEN if statement.nonce else "is the clock of this machine right?"
            raise RefusedError(
                f"the token expired at {ended:%Y-%m-%d %H:%M} UTC",
                hint=NEW_SERVER_TOKEN if statement.kind in SERVERS else hint,
            )
        return statement

    def _page(self, offset: object) -> Answer:
        listed = self._list.listed
        if not isinstance(offset, int) or offset < 0:
            raise RefusedError("offset must be a number of 0 or more")
        start = min(offset, len(listed.records))
        return {
            "records": list(islice(listed.records.values(), start, start + PAGE_RECORDS_MAX)),
            "count": len(listed.records),
            "version": listed.version and listed.version.encode(),
            "closed": self._gate.closed_because,
            "unreadable": self._list.unreadable,
        }

    async def _sync(self, values: object) -> Answer:
        if not isinstance(values, list):
            raise RefusedError("records must be a list")
        authorities = read_pem(self._authorities)
        records = list(filter(self._list.listed.lacks, (SiteRecord.decode(str(one), authorities) for one in values)))
        await self._list.write(records)
        await self._list.read()
        for site in self._list.known.removed.intersection(record.statement.name for record in records):
            await self._list.delete_status(site)
        return {"closed": self._gate.closed_because}

    async def _join(self, token: Statement, signed: str, key: PublicKey) -> Answer:
        """Enrol with a token. The same key may use a token again, because the response may have been lost."""
        self._require_signers()
        if REVOKED.has(token.name, token.starts_s):
            raise RefusedError(f"{token.name} was revoked after this token was made", hint=_NEW_TOKEN)
        self._gate.check_open()
        if token.nonce not in self._list.listed.keys:
            await self._list.write([SiteRecord(token, signed, fingerprint(key))])
            await self._list.read()
        first = self._list.listed.keys.get(token.nonce)
        if first is None:
            raise UnreachableError("the core has not returned the record that was just written")
        if first != fingerprint(key):
            raise RefusedError(
                f"another machine has joined as {token.name} with this token",
                hint=f"if that machine is not yours, run `tidegate site revoke {token.name}`; {_NEW_TOKEN}",
            )
        starts, (site, _, device) = datetime.fromtimestamp(token.starts_s, UTC), token.name.partition("/")
        if token.kind == "enrol":
            _log.info("device_enrolled", site=site, device=device)
            return self._certify_device(site, device, key, starts)
        _log.info("site_joined", site=site)
        certificate = self._certify(site, key, starts, token.hosts)
        return {"certificate": certificate, "devices": pem(self._devices.certificate).decode()}

    async def _reenrol(self, der: bytes | None, key: PublicKey) -> Answer:
        """Renew a device's certificate. The start time is kept, so that one revocation covers both certificates."""
        if der is None or not self._devices.has_issued(x509.load_der_x509_certificate(der)):
            raise RefusedError(
                "to renew, a device must present its current certificate",
                hint="use curl --cert and --key; for a device that was enrolled from a list, run `tidegate site "
                "devices --renew`",
            )
        await self._list.read()
        shown = Certificate.decode(der)
        if self._context.is_revoked(shown):
            raise RefusedError(f"{shown.full_name} is refused: its certificate is revoked", hint=_NEW_TOKEN)
        await self._list.note_joined(shown)
        self._gate.check_open()
        _log.info("device_certificate_renewed", site=shown.device_of, device=shown.name)
        return self._certify_device(str(shown.device_of), str(shown.name), key, shown.starts)

    def _certify_device(self, site: str, device: str, key: PublicKey, starts: datetime) -> Answer:
        ends = self._devices.certificate.not_valid_after_utc
        made = self._devices.certify(device, key, starts=starts, ends=ends, device_of=site)
        return {"certificate": pem(made).decode()}

    async def _revoke(self, statement: Statement, signed: str) -> Answer:
        await self._list.write([SiteRecord(statement, signed)])
        await self._list.read()
        _log.warning("revoked", name=statement.name)
        if statement.kind == "remove":
            await asyncio.sleep(FOLLOW_INTERVAL_S + 2 * REVIEW_INTERVAL_S)  # until no bridge accepts the site any more
            await self._list.delete_status(statement.name)
        return {}

    async def _check(self, der: bytes, question: Mapping[str, Any]) -> Answer:
        if not self._list.has_read:
            await self._list.read()
        shown, seen, wait = Certificate.decode(der), question.get("seen"), bool(question.get("wait"))
        self._check_standing(shown)
        await self._list.note_version(question.get("version"))
        await self._check_listed(shown)
        if "successor" in question:
            return self._succession(der, str(question["successor"]))
        again_s = min(self._lifetime.total_seconds() / 6, CHECK_INTERVAL_S)
        answer = self._news_for(shown, seen) | self._renewal(shown, x509.load_der_x509_certificate(der))
        with suppress(TimeoutError):
            async with asyncio.timeout(min(again_s, WAIT_S)):
                while wait and not answer:
                    await self._list.news.wait()
                    answer = self._news_for(shown, seen)
        version = self._list.known.version
        if version is not None and question.get("version") not in (None, version.signed):
            answer["version"] = version.signed
        return answer | {"again_s": 0 if wait else again_s}

    async def _ask_self(self, question: Mapping[str, Any]) -> Answer:
        """Answer this bridge's own renewal request.

        It can't wait for the site list, because the core may refuse this bridge until it is renewed.
        """
        if "successor" not in question:
            return {"again_s": CHECK_INTERVAL_S}
        own = read_pem(self._identity.certificate)[0]
        return self._succession(own.public_bytes(Encoding.DER), question["successor"])

    def _succession(self, der: bytes, sealed: str) -> Answer:
        """Answer the renewal request of a node or a bridge."""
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
            raise RefusedError(f"the certificate of {shown.name} expired more than a year ago", hint=hint)

    def _news_for(self, shown: Certificate, seen: object) -> dict[str, object]:
        self._check_standing(shown)
        revoked = self._list.known.revoked_at(shown.name or "")
        mark = sum(revoked.values())  # it grows with every revocation, and is the same at every bridge
        return {} if seen in (None, mark) else {"revoked": revoked, "seen": mark}

    def _renewal(self, shown: Certificate, certificate: x509.Certificate) -> dict[str, object]:
        """Renew a certificate.

        It keeps its key, so that only one file changes, and its start time, which revocation uses.
        """
        if self._signers is None:
            return {}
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
    raise RefusedError("the public key must be P-256, P-384, or RSA with 2,048 bits or more")
