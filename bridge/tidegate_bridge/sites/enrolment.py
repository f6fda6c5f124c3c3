"""Enrols sites, renews their certificates and revokes them. `tidegate_runtime.enrolment` defines the protocol.

The bridge signs with the site CA, which only bridges trust. So neither a stolen site nor this CA's key gives access to
the core. The site list is in the stream `tidegate.sites`, so any bridge can answer. A bridge that has only the site
CA's certificate admits sites and follows revocations like any other, and leaves signing to the bridge in `join`.
"""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import cached_property
from itertools import islice
from typing import Any, Final, cast

import structlog
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm

from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.sites.authorities import RotationProgress, SiteAuthorityFile, is_of_former_site_ca, public_key
from tidegate_bridge.sites.claims import ContestedNames, NameTakenError, claim, lost_claim
from tidegate_bridge.sites.follower import SiteListFollower, default_copy_file
from tidegate_bridge.sites.join_settings import join_to_write, with_settings
from tidegate_bridge.sites.listener import Answer, JoinListener
from tidegate_bridge.sites.servers import Servers
from tidegate_bridge.sites.superseded import SupersededCertificates
from tidegate_bridge.status.spent_tokens import TokenSpentError
from tidegate_bridge.uplink.admission import UplinkGate
from tidegate_bridge.uplink.service import UplinkService
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment import FOLLOW_INTERVAL_S, NEW_SERVER_TOKEN, WAIT_S
from tidegate_runtime.enrolment.cross_signing import PROGRESS_SUFFIX, for_clients
from tidegate_runtime.enrolment.errors import TokenTakenError, TokenUnusableError, UnknownRequestError
from tidegate_runtime.enrolment.renewal import asking, follow_rotations, keep_renewed
from tidegate_runtime.enrolment.rotation import extended
from tidegate_runtime.enrolment.signing import (
    SITE_CA_NAME,
    PublicKey,
    Signer,
    Statement,
    fingerprint,
    has_issued,
    host_name,
    hosts_of,
    pem,
    read_pem,
    to_der,
)
from tidegate_runtime.enrolment.site_list import SERVERS, SiteRecord
from tidegate_runtime.enrolment.tokens import REQUIRES_LOGIN
from tidegate_runtime.kernel_clock import is_clock_synchronized
from tidegate_runtime.tasks import spawn
from tidegate_runtime.tls.acceptor import REVIEW_INTERVAL_S
from tidegate_runtime.tls.certificates import REVOKED, Certificate, pem_blocks
from tidegate_runtime.tls.identity import ListenerContext, trusted_in
from tidegate_runtime.tls.rotations import STUCK, is_abandoned, last_number, offered_steps
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError
from tidegate_wire.fleet_size import SITES_MAX
from tidegate_wire.uplink.certificate_check import Check, CheckAnswer

LATE_MAX: Final = timedelta(days=365)
"""How long after expiry a certificate can be renewed. That covers a seasonal site, but not long-abandoned hardware."""

CHECK_INTERVAL_S: Final = 86_400

PAGE_RECORDS_MAX: Final = 1_000
"""The most records in one answer to `records`."""

_UNLISTED_MAX: Final = SITES_MAX
_NEW_TOKEN: Final = "`tidegate site add` makes a new token"

_log = structlog.get_logger()


class Sites:
    """Answers the requests at `join_listen`, and the routine checks on uplinks."""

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
        self._identity, self._own_file = identity, SiteAuthorityFile.read(authority) if has_key else None
        self._overdue = max(datetime.now(UTC) - identity.validity().ends, timedelta())
        """For how long the gateway was switched off with an expired certificate, in which time nobody could renew."""
        self._context = ListenerContext.of(
            identity.certificate,
            identity.key,
            (identity.authorities, authority),
            lenient=True,
            further=self._device_cas() if has_key else "",
        )
        self._settings, self._gate = settings, gate
        self._lifetime = timedelta(days=settings.site_certificate_days)
        self._again_s = min(self._lifetime.total_seconds() / 6, CHECK_INTERVAL_S)
        self._issuer = Certificate.decode(to_der(site_ca)).serial.issuer
        file = settings.site_list_file or default_copy_file(identity.certificate)
        self._list = SiteListFollower(service.client, gate, identity=identity, file=file, forget=service.forget)
        self._progress = RotationProgress(file.with_suffix(".rotation"))
        self._told: dict[str, int] = {}
        """The components that have reported another step than the bridge's, with the step that they were told."""
        self._lacks_retirement = False
        service.directory.rotation_step = lambda: self._step
        service.sites.shut_out = self._list.known.removed
        service.sites.joined, self._has_reported = self._joined_sites, service.sites.has_reported
        self._contested, self._spent_tokens = ContestedNames(), service.sites.spent_tokens
        self._unlisted: dict[str, Certificate] = {}
        """The sites that have connected with a certificate whose join the list lacks, as after a restore."""
        service.sites.waiting = lambda: self._list.listed.waiting()  # noqa: PLW0108 # a restore replaces `listed`
        service.convergence.site_list = lambda: self._list.listed if self._list.has_read else None
        service.sites.contested = lambda: self._contested.current(time.monotonic())
        self._superseded = SupersededCertificates(service.roster)
        gate.checks.append(self._check_listed)
        self._servers = Servers(settings, service.client, self._list)
        self.listener = JoinListener(self._answer)
        self.guest = self.listener.as_guest(self._context)

    @property
    def site_list(self) -> SiteListFollower:
        """The bridge's copy of the site list."""
        return self._list

    @property
    def can_sign(self) -> bool:
        """Whether this bridge has the site CA's key."""
        return self._own_file is not None

    @property
    def _step(self) -> int:
        return last_number(self._identity.steps())

    def _signers(self) -> SiteAuthorityFile:
        if self._own_file is None:
            raise UnreachableError(
                "this bridge signs no certificates, because it does not have the site CA's key",
                hint=f"use the bridge at {self._settings.join}",
            )
        return self._own_file

    @cached_property
    def _for_clients(self) -> list[x509.Certificate]:
        return [for_clients(one) for one in self._signers().sites]

    def _device_cas(self) -> str:
        return b"".join(pem(one.certificate) for one in self._signers().devices).decode()

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[str | None]:
        """Listen at `join_listen`, and yield the bound address.

        Raises:
            ConfigError: it can't be listened on.
        """
        async with AsyncExitStack() as stack:
            ask = self._ask_self if self._own_file else asking(str(self._settings.join), self._identity)
            if self._own_file:
                await self._follow_own_file()
            stack.callback(spawn(self._list.run(), name="sites").cancel)
            stack.callback(spawn(self._superseded.run(self._list)).cancel)
            stack.callback(spawn(keep_renewed(self._identity, ask, is_server=not self._own_file)).cancel)
            await self._list.wait_for_first_read()
            listen = self._settings.join_listen
            yield listen and await stack.enter_async_context(self.listener.open(Address.parse(listen), self._context))

    async def _follow_own_file(self) -> None:
        """Apply the rotation steps in `site_authority` before anybody connects."""
        try:
            await follow_rotations(self._identity, self._ask_self)
        except (RefusedError, OSError) as error:
            hint = getattr(error, "hint", "give the bridge write access to the folder of its certificate")
            raise ConfigError(f"the bridge can't follow the CA rotation: {error}", hint=hint) from error

    def _joined_sites(self) -> Iterator[str]:
        known = self._list.known
        return (name for name in known.joined if "/" not in name and not known.is_revoked(name))

    async def _check_listed(self, shown: Certificate) -> None:
        """Raise `UnreachableError` if the site list is out of date, which a joined site's certificate may reveal."""
        if self._has_joined(shown):
            await self._list.note_joined(shown)
            self._gate.check_open()
            await self._restore_claim(shown)
            self._superseded.note(self._list.listed, shown, time.monotonic())
            if shown.role == "edge" and self._is_unlisted(shown) and len(self._unlisted) < _UNLISTED_MAX:
                self._unlisted[shown.name or ""] = shown
        self._gate.check_open()

    def _has_joined(self, shown: Certificate) -> bool:
        return shown.serial.issuer == self._issuer or SITE_CA_NAME.encode() in shown.serial.issuer

    def _is_unlisted(self, shown: Certificate) -> bool:
        name, starts_s = shown.name or "", shown.starts.timestamp()
        return starts_s > self._list.listed.joined.get(name, 0) and not REVOKED.has(name, starts_s)

    def _unlisted_sites(self, asked: object) -> Answer:
        """Return the names of the unlisted sites, and the certificates of those that were asked for."""
        self._unlisted = {name: one for name, one in self._unlisted.items() if self._is_unlisted(one)}
        wanted = (one for name, one in self._unlisted.items() if isinstance(asked, list) and name in asked)
        certificates = [pem(x509.load_der_x509_certificate(one.der)).decode() for one in wanted]
        return {"unlisted": sorted(self._unlisted), "certificates": certificates}

    async def _answer(self, question: Mapping[str, Any], shown: bytes | None) -> Answer:
        asked = question.get("ask")
        if asked == "authorities":
            return {"authorities": b"".join(map(pem, self._list.authorities())).decode()}
        if asked == "cacerts":
            # An EST client trusts only these from now on, so they include the CA of the bridge's own certificate.
            anchors = [*self._list.authorities(), *self._for_clients]
            return {"certificate": b"".join(dict.fromkeys(map(pem, anchors))).decode() + self._device_cas()}
        if asked == "rotations":
            return self._rotations(question.get("next"))
        if asked == "reissue":
            return self._reissue(str(question.get("certificate")))
        if asked == "status":
            return self._gate.status()
        if asked == "check" and shown is not None:
            return {**await self._check(shown, question), **({"step": self._step} if self._step else {})}
        if asked == "settings" and shown is not None:
            self._check_not_revoked(bridge := Certificate.decode(shown))
            return self._servers.shared_settings(bridge)
        if asked == "reenrol":
            return await self._reenrol(shown, public_key(question.get("key")))
        if asked == "claim":
            key = public_key(question.get("key"))
            return await self._claim(
                str(question.get("secret")), str(question.get("site")), key, question.get("settings")
            )
        return await self._answer_with_statement(question)

    async def _answer_with_statement(self, question: Mapping[str, Any]) -> Answer:
        asked, signed = question.get("ask"), str(question.get("statement"))
        statement = self._verified(signed)
        await self._list.read()
        if asked in ("gateway", "apply", "collect", "deliver"):
            return await self._answer_about_server(question, statement)
        match asked, statement.kind:
            case ("join", "join") | ("enrol", "enrol"):
                return await self._join(statement, signed, public_key(question.get("key")), question.get("settings"))
            case "revoke", "revoke" | "remove":
                return await self._revoke(statement, signed)
            case "list", "list":
                known = self._list.known
                listed = {"joined": known.joined, "revoked": REVOKED.until_s, "removed": sorted(known.removed)}
                unlisted = self._unlisted_sites(question.get("certificates_of"))
                rotation = {"step": self._step, "steps": self._progress.steps, "takes_new_signatures": True}
                rotation["lacks_retirement"] = self._lacks_retirement
                return {**listed, **unlisted, **rotation, "has_tokens": True}
            case "records", "list":
                await self._list.note_version(question.get("version"))
                return self._page(question.get("offset"))
            case "sync", "sync":
                return await self._sync(question.get("records"))
        raise UnknownRequestError("the token is for something else")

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
        raise UnknownRequestError("the token is for something else")

    def _verified(self, signed: str) -> Statement:
        statement = Statement.verified(signed, self._list.authorities())
        if statement.expires_s < time.time():
            ended = datetime.fromtimestamp(statement.expires_s, UTC)
            hint = _NEW_TOKEN if statement.nonce else "is the clock of this machine right?"
            raise TokenUnusableError(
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
            **self._gate.status(),
            "unreadable": self._list.unreadable,
        }

    async def _sync(self, values: object) -> Answer:
        if not isinstance(values, list):
            raise RefusedError("records must be a list")
        authorities, listed = self._list.authorities(), self._list.listed
        offered = (SiteRecord.decode(str(one), authorities) for one in values)
        records = [one for one in offered if listed.lacks(one) or listed.has_other_signature(one)]
        await self._list.write(records)
        await self._list.read()
        for site in self._list.known.removed.intersection(record.statement.name for record in records):
            await self._list.delete_status(site)
        return self._gate.status()

    async def _join(self, token: Statement, signed: str, key: PublicKey, settings: object) -> Answer:
        """Enrol with a token. The same key may use a token again, because the response may have been lost."""
        self._signers()
        if REVOKED.has(token.name, token.starts_s):
            raise TokenUnusableError(f"{token.name} was revoked after this token was made", hint=_NEW_TOKEN)
        self._gate.check_open()
        if join := join_to_write(self._list.listed, SiteRecord(token, signed, fingerprint(key)), settings, time.time()):
            await self._list.write([join])
            await self._list.read()
        first = self._list.listed.keys.get(token.nonce)
        if first is None:
            raise UnreachableError("the core has not returned the record that was just written")
        if first != fingerprint(key):
            if token.kind == "join":
                self._spent_tokens.note(token.name, "another machine has used its token", time.monotonic())
            raise TokenTakenError(
                f"another machine has joined as {token.name} with this token",
                hint=f"if that machine is not yours, run `tidegate site revoke {token.name}`; {_NEW_TOKEN}",
            )
        starts, (site, _, device) = datetime.fromtimestamp(token.starts_s, UTC), token.name.partition("/")
        if token.kind == "enrol":
            _log.info("device_enrolled", site=site, device=device)
            return self._certify_device(site, device, key, starts)
        return self._admit(site, token, key)

    async def _claim(self, secret: str, site: str, key: PublicKey, settings: object) -> Answer:
        """Enrol with a reusable token. A key that asks again gets the same site, and uses nothing up."""
        self._signers()
        for _ in range(2):
            await self._list.read()
            self._gate.check_open()
            listed, own = self._list.listed, fingerprint(key)
            try:
                record = claim(listed, secret, site, own, now_s=time.time(), has_reported=self._has_reported)
            except NameTakenError:
                self._contested.note(site, time.monotonic())
                raise
            except TokenSpentError as error:
                self._spent_tokens.note(site, str(error), time.monotonic())
                raise
            self._spent_tokens.settle(site)
            if record in (listed.claims.get(own), listed.applications.get(own)):
                join = listed.joins.get((record.name, record.statement.starts_s))
                if join is None or join.key != own:
                    return {"site": record.name, "is_waiting": True}
                return self._admit(record.name, record.statement, key)
            await self._list.write([with_settings(listed, record, settings)])
        raise UnreachableError("the core has not returned the record that was just written")

    def _admit(self, site: str, token: Statement, key: PublicKey) -> Answer:
        _log.info("site_joined", site=site)
        self._contested.settle(site)
        self._spent_tokens.settle(site)
        starts = datetime.fromtimestamp(token.starts_s, UTC)
        return {
            "site": site,
            "certificate": self._certify(self._signers().signer_for(token.hosts), site, key, starts, token.hosts),
            "devices": self._device_cas(),
            "requires_login": token.nonce.endswith(REQUIRES_LOGIN) or self._list.listed.requires_login(site),
            "time_s": time.time(),
            "is_time_synchronized": is_clock_synchronized(),
            "settings": self._list.listed.settings_for(token),
        }

    async def _restore_claim(self, shown: Certificate) -> None:
        """List a site again that has joined with a reusable token after the backup that the cluster is from."""
        if shown.role == "edge" and (lost := lost_claim(self._list.listed, shown.name or "", shown.starts.timestamp())):
            key = cast("PublicKey", x509.load_der_x509_certificate(shown.der).public_key())
            if self._list.listed.lacks(record := lost._replace(key=fingerprint(key))):
                await self._list.write([record])

    async def _reenrol(self, der: bytes | None, key: PublicKey) -> Answer:
        """Renew a device's certificate. The start time is kept, so that one revocation covers both certificates."""
        if der is None or not _issuer_among(self._signers().devices, x509.load_der_x509_certificate(der)):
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
        """During a rotation, the new device CA signs only once the device's edge trusts it."""
        is_ready = self._has_followed(site)
        signer = self._signers().devices[0 if is_ready else self._signers().established]
        made = signer.certify(device, key, starts=starts, ends=signer.certificate.not_valid_after_utc, device_of=site)
        self._progress.note(f"{site}/{device}", self._step if is_ready else 0)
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
        shown, seen, wait = Certificate.decode(der), question.get("seen"), bool(question.get("wait"))
        if "successor" in question and shown.ends < datetime.now(UTC):
            return self._succession(der, str(question["successor"]))  # the core may be unreadable until this renewal
        if not self._list.has_read:
            await self._list.read()
        self._check_not_revoked(shown)
        must_learn = self._note_step(shown.full_name or "", question.get("step"))
        await self._list.note_version(question.get("version"))
        await self._check_listed(shown)
        if "successor" in question:
            return self._succession(der, str(question["successor"]))
        answer = self._news_for(shown, seen) | self._renewal(shown, x509.load_der_x509_certificate(der))
        with suppress(TimeoutError):
            async with asyncio.timeout(min(self._again_s, WAIT_S)):
                while wait and not must_learn and not answer:
                    await self._list.news.wait()
                    answer = self._news_for(shown, seen)
        if version := self._version_for(question.get("version")):
            answer["version"] = version
        return answer | {"again_s": 0 if wait or must_learn else self._again_s}

    def _note_step(self, name: str, step: object) -> bool:
        """Record a component's step of a rotation, and return whether the bridge's step is news to it.

        A component that does not follow is told only once, so that it can go on waiting for revocations.
        """
        if step in (None, self._step):
            self._told.pop(name, None)
            self._progress.note(name, 0 if step is None else self._step)
            return False
        is_news, self._told[name] = self._told.get(name) != self._step, self._step
        if not is_abandoned(step, self._identity.steps()):
            self._progress.note(name, 0)
        elif not is_news:
            self._progress.note(name, STUCK)
        return is_news

    async def check_on_uplink(self, shown: Certificate, check: Check) -> CheckAnswer:
        """Answer a routine check. A renewal, and an edge's progress in a rotation, are left to the join port.

        Raises:
            TidegateError: the certificate is refused, or the site list is out of date.
        """
        await self._list.note_version(check.version)
        await self._check_listed(shown)
        news = self._news_for(shown, check.seen)
        is_in_sync = check.step == self._step == self._progress.steps.get(shown.full_name or "", 0)
        if self.can_sign:
            is_due = self._renewing_signer(shown, x509.load_der_x509_certificate(shown.der)) is not None
        else:
            is_due = self._concerns_signer(shown)
            if check.step == self._step and not news:  # so the edge reports each step once to the bridge that signs
                self._progress.note(shown.full_name or "", self._step)
        return CheckAnswer(
            token=check.token,
            use_join_port=is_due or not is_in_sync,
            again_s=math.ceil(self._again_s),
            version=self._version_for(check.version),
            **news,
        )

    def _concerns_signer(self, shown: Certificate) -> bool:
        """Whether the bridge with the key has to see this certificate.

        That bridge renews it when it is old, may replace it during a rotation, and lists it if a restore lost its join.
        """
        is_rotating = any(step.introduces for step in self._identity.steps()[-1:])
        return is_rotating or (self._has_joined(shown) and (self._is_old(shown) or self._is_unlisted(shown)))

    def _is_old(self, shown: Certificate) -> bool:
        return shown.ends < datetime.now(UTC) + self._lifetime * 2 / 3

    def _version_for(self, shown: object) -> str | None:
        """Return the signed version of the site list, if the client keeps one and has another."""
        version = self._list.known.version
        return None if version is None or shown in (None, version.signed) else version.signed

    async def _ask_self(self, question: Mapping[str, Any]) -> Answer:
        """Answer this bridge's own renewal request.

        It can't wait for the site list, because the core may refuse this bridge until it is renewed.
        """
        if question["ask"] != "check":
            return await self._answer(question, None)
        own, answer = read_pem(self._identity.certificate)[0], {"again_s": CHECK_INTERVAL_S, "step": self._step}
        self._progress.note(self._identity.name() or "", self._step)
        return {**answer, **self._succession(to_der(own), question["successor"])} if "successor" in question else answer

    def _succession(self, der: bytes, sealed: str) -> Answer:
        """Answer the renewal request of a node or a bridge."""
        self._check_not_revoked(Certificate.decode(der))
        successor, due_s = self._signers().unsealed(sealed, x509.load_der_x509_certificate(der))
        if (left_s := due_s - time.time()) > 0:
            return {"again_s": min(left_s, CHECK_INTERVAL_S)}
        return {"certificate": pem(successor).decode(), "again_s": 0}

    def _check_not_revoked(self, shown: Certificate, *, is_retired: bool = False) -> None:
        is_site = shown.role in (None, "edge")
        hint = _NEW_TOKEN if is_site else f"`tidegate pki issue {shown.name} --renew` makes new files"
        if (objection := self._context.objection(shown)) and (not is_retired or self._context.is_revoked(shown)):
            raise RefusedError(f"{shown.name} is refused: {objection}", hint=hint)
        if datetime.now(UTC) - shown.ends > LATE_MAX + self._overdue:
            raise RefusedError(f"the certificate of {shown.name} expired more than a year ago", hint=hint)

    def _news_for(self, shown: Certificate, seen: object) -> dict[str, Any]:
        self._check_not_revoked(shown)
        mark = self._list.mark(shown.name or "")
        return {} if seen in (None, mark) else {"revoked": self._list.known.revoked_at(shown.name or ""), "seen": mark}

    def _renewal(self, shown: Certificate, certificate: x509.Certificate) -> dict[str, object]:
        """Renew a certificate.

        It keeps its key, so that only one file changes, and its start time, which revocation uses.
        """
        if (signer := self._renewing_signer(shown, certificate)) is None:
            return {}
        name, key = shown.name or "", cast("PublicKey", certificate.public_key())
        _log.info("site_certificate_renewed", site=name)
        return {"certificate": self._certify(signer, name, key, shown.starts, hosts_of(certificate))}

    def _renewing_signer(self, shown: Certificate, certificate: x509.Certificate) -> Signer | None:
        """Return the CA that renews a certificate, or None if no renewal is due."""
        is_old = self._is_old(shown)
        if self._own_file is None or not (is_old or len(self._own_file.sites) > 1):
            return None  # finding the issuer costs a signature check, which is a tenth of a TLS handshake
        if (signer := _issuer_among(self._own_file.issuers, certificate)) is None:
            return None
        name, hosts, newest = shown.name or "", hosts_of(certificate), self._own_file.sites[0]
        key = cast("PublicKey", certificate.public_key())
        # Devices verify a certificate that has hosts, so it stays with the old CA unless the new one is cross-signed.
        if hosts and self._own_file.chain and signer.key is not (crossed := self._own_file.signer_for(hosts)).key:
            token = self._join_of(shown, key)  # the new key must not sign a host that a thief of the old one has added
            if token and set(map(host_name, hosts)) <= set(map(host_name, token.hosts)):
                return crossed
        if signer.key is not newest.key and not hosts and self._has_followed(name) and self._join_of(shown, key):
            return newest
        return signer if is_old and shown.ends < signer.certificate.not_valid_after_utc else None

    def _has_followed(self, site: str) -> bool:
        return self._progress.steps.get(site) == self._step

    def _join_of(self, shown: Certificate, key: PublicKey) -> Statement | None:
        """Return the token with which this key has joined. A thief of the site CA's key can't forge that."""
        join = self._list.listed.joins.get((shown.full_name or "", int(shown.starts.timestamp())))
        return join.statement if join and join.statement.kind == "join" and join.key == fingerprint(key) else None

    def _rotations(self, shown_step: object) -> Answer:
        """Return the signed steps. A client that has the next one proves that this gateway was restored."""
        known = self._identity.steps()
        if self._own_file is None:
            return {"steps": offered_steps(known)}
        own = [step for step in known if step.number <= len(self._own_file.steps)]
        if lost := extended(own, trusted_in(self._identity.authorities, ()), [shown_step])[len(own) :]:
            self._lacks_retirement |= lost[0].retires
            self._list.note_lost_rotation()
        return {"steps": offered_steps(self._own_file.steps)}

    def _reissue(self, text: str) -> Answer:
        """Replace a certificate of a retired CA. Anybody may ask, because only the same key is certified."""
        try:
            old = x509.load_pem_x509_certificate(text.encode())
            shown, key = Certificate.decode(to_der(old)), cast("PublicKey", old.public_key())
        except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
            raise RefusedError("this is not a certificate") from error
        signers, steps = self._signers(), self._identity.steps()
        if content := signers.server_certificate(old):
            self._check_not_revoked(Certificate.decode(pem_blocks(content)[0]))
            return {"certificate": content.decode()}
        if not is_of_former_site_ca(old, steps):
            raise RefusedError(
                f"the CA of {shown.name} is retired, and the bridge has no new certificate for its key",
                hint="copy the new files from the CA's folder to this machine",
            )
        self._gate.check_open()
        self._check_not_revoked(shown, is_retired=True)
        if (token := self._join_of(shown, key)) is None:
            raise RefusedError(f"the site list has no join of {shown.name} with this key", hint=_NEW_TOKEN)
        _log.info("site_certificate_renewed", site=token.name)
        signer = signers.signer_for(token.hosts)
        return {"certificate": self._certify(signer, token.name, key, shown.starts, token.hosts)}

    def _certify(self, signer: Signer, name: str, key: PublicKey, starts: datetime, hosts: Sequence[str]) -> str:
        ends = datetime.now(UTC) + self._lifetime
        chain = self._signers().chain_of(signer) if hosts else b""
        if chain and signer.key is self._signers().sites[0].key:
            self._progress.note(name + PROGRESS_SUFFIX, self._step)
        return (pem(signer.certify(name, key, starts=starts, ends=ends, hosts=hosts, role="edge")) + chain).decode()


def _issuer_among(signers: Sequence[Signer], certificate: x509.Certificate) -> Signer | None:
    return next((one for one in signers if has_issued(one.certificate, certificate)), None)
