"""Sends a request to sites and waits for their answers, for all sites at once or in waves.

A job that queries or restarts sites builds a `SiteRequest`, and interprets the outcomes. Settings, accounts and
versions are declared instead (`tidegate_admin.fleet.desired`).
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from tidegate import Gateway, SiteState, SiteStatus
from tidegate.gateway import Sent
from tidegate_admin.fleet.rollout.outcomes import FAILURES, SiteOutcome, Status, WaveSent
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.revocations import REVOCATION_MS, locked_out_ms
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.trust.contexts.lookup import possible_ca_dirs
from tidegate_runtime.tasks import cancel_and_wait
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.commands import EXPIRES_S_MAX, Outcome, why_refused

type Event = WaveSent | SiteOutcome

_LOOK_INTERVAL_S: Final = 3.0


@dataclass(frozen=True, slots=True)
class Fleet:
    """An open connection to a cluster, and the sites that have reported to it."""

    gateway: Gateway
    sites: Mapping[str, SiteStatus]
    revoked_ms: Mapping[str, int] = field(default_factory=dict)
    """When the sites were revoked that the CA's folder knows no later join or replacement of."""

    def why_revoked(self, name: str) -> str:
        """Return what to tell about a revoked site, or an empty text for any other."""
        site, revoked_ms = self.site(name), self.revoked_ms.get(name)
        if revoked_ms is None or site.online or (site.since_ms or 0) > revoked_ms + REVOCATION_MS:
            return ""
        return f"the site can't connect until it is admitted again with `tidegate site replace {name}`"

    def site(self, name: str) -> SiteStatus:
        """Return the status of a site, which need not have reported."""
        return self.sites.get(name) or SiteStatus(name=name, state=SiteState.UNKNOWN)


@dataclass(frozen=True, slots=True)
class Cluster:
    """The way to a fleet: a cluster's addresses, the login, and the channel on which the edges accept requests."""

    core: str
    login: LoginOptions
    channel: str = ""
    ca_dir: Path | None = None

    def folder(self) -> Path | None:
        """Return the cluster's CA's folder, if this user can read it: `ca_dir`, the context's, or else ./pki."""
        context = self.login.context
        found = self.ca_dir or (context.ca_dir if context else possible_ca_dirs(None, self.login)[0])
        return found if found and CaFolder(found).has_ca else None

    def own_folder(self) -> Path | None:
        """Return `folder` if it is known to be this cluster's. One that happens to be at ./pki may be another's."""
        return self.folder() if self.ca_dir or self.login.context else None

    @asynccontextmanager
    async def fleet(self) -> AsyncIterator[Fleet]:
        """Connect, and read the state of the sites. Raises `TidegateError` as `Gateway` does."""
        async with Gateway(self.core, channel=self.channel, login=self.login.resolve()) as gateway:
            directory = self.folder()
            yield Fleet(gateway, await gateway.sites(), locked_out_ms(directory) if directory else {})


@dataclass(frozen=True, slots=True)
class SiteRequest:
    """Commands for a handler in the edges."""

    handler: str
    payloads: Mapping[str, Sequence[bytes]]
    """By site, one or more payloads. The edge runs them in this order."""
    expires_s: float | None = None
    """Set this for a query, which only online sites get. A change has None, and waits 30 days for an offline site."""


@dataclass(frozen=True, slots=True)
class Pace:
    """How fast a rollout goes.

    Raises:
        ConfigError: it has waves, and does not wait for them.
    """

    wait_s: float
    """How long to wait for the online sites of a wave. Nothing waits for a site that is not online."""
    at_once: int | None = None
    """The size of a wave; None for a single wave."""
    failures_max: int = 0
    """If more sites than this refuse, fail or do not answer, no further wave is sent."""

    def __post_init__(self) -> None:
        if self.at_once is not None and (self.at_once < 1 or not self.wait_s):
            raise ConfigError("--at-once needs at least one site at a time, and a --wait above 0 for their answers")


class Rollout:
    """One request on its way through a fleet. `on_event` receives each wave and each outcome as it happens.

    The sites that are not online are the last wave, so that a change which failed elsewhere is not queued for them.
    The methods raise `TidegateError` if the core fails or refuses.
    """

    def __init__(
        self, fleet: Fleet, request: SiteRequest, pace: Pace, on_event: Callable[[Event], None] = lambda _event: None
    ) -> None:
        self._fleet, self._request, self._pace, self._on_event = fleet, request, pace, on_event
        self._unsent = sorted(request.payloads)
        self._were_online = {name for name in self._unsent if fleet.site(name).online}
        self._wave: list[str] = []
        self._sent: dict[str, list[Sent]] = {}
        self._outcomes: dict[str, SiteOutcome] = {}

    async def start(self) -> None:
        """Send the next wave, unless one is open. `run` does this too; call it first to send while you hold a lock."""
        if self._wave or not self._unsent:
            return
        request, size = self._request, self._pace.at_once
        online = [name for name in self._unsent if self._fleet.site(name).online]
        self._wave = online[:size] if size and online else self._unsent
        self._unsent = sorted(set(self._unsent).difference(self._wave))
        alike: defaultdict[tuple[bytes, ...], list[str]] = defaultdict(list)
        for name in self._wave:
            if request.expires_s is None or self._fleet.site(name).online:
                alike[tuple(request.payloads[name])].append(name)

        async def send_in_order(payloads: Sequence[bytes], names: Sequence[str]) -> None:
            send, expires_s = self._fleet.gateway.send, request.expires_s or EXPIRES_S_MAX
            sent = [await send(names, None, one, topic=request.handler, expires_s=expires_s) for one in payloads]
            self._sent |= dict.fromkeys(names, sent)

        self._sent = {}
        await asyncio.gather(*map(send_in_order, alike, alike.values(), strict=True))
        self._on_event(WaveSent(sorted(self._sent), len(self._unsent)))

    async def run(self) -> list[SiteOutcome]:
        """Send all waves, and return the outcome of every site, by name."""
        while self._wave or self._unsent:
            await self.start()
            await self._wait()
            self._wave = []
            if self._unsent and (obstacle := await self._obstacle()):
                for name in self._unsent:
                    self._finish(SiteOutcome(name, Status.SKIPPED, obstacle))
                self._unsent = []
        return [self._outcomes[name] for name in sorted(self._outcomes)]

    async def _obstacle(self) -> str:
        """Return why the next wave may not be sent. If it may, find out which sites are online by now."""
        failed = sorted(name for name, outcome in self._outcomes.items() if outcome.status in FAILURES)
        if len(failed) > self._pace.failures_max:
            return f"the rollout stopped at {failed[0]}"
        deadline_s = time.monotonic() + self._pace.wait_s
        while True:
            self._fleet = replace(self._fleet, sites=await self._fleet.gateway.sites())
            # While a bridge is down, all its sites are offline. As the last wave, they would all change at once.
            lost = len(self._were_online.intersection(self._unsent))
            if lost <= (self._pace.at_once or 0) or any(self._fleet.site(name).online for name in self._unsent):
                return ""
            if time.monotonic() >= deadline_s:
                return f"the rollout stopped, because {lost} sites have gone offline since it began"
            await asyncio.sleep(_LOOK_INTERVAL_S)

    async def _wait(self) -> None:
        awaited: dict[str, dict[str, bytes]] = {}
        """The answers so far, by site and command."""
        for site in map(self._fleet.site, self._wave):
            if site.online:
                awaited[site.name] = {}
            elif why := self._fleet.why_revoked(site.name):
                self._finish(SiteOutcome(site.name, Status.REVOKED if site.name in self._sent else Status.OFFLINE, why))
            else:
                status = Status.QUEUED if site.name in self._sent else Status.OFFLINE
                self._finish(SiteOutcome(site.name, status, why_not_online(site)))
        commands = {sent for name in awaited for sent in self._sent[name]}
        readers = [asyncio.ensure_future(self._read(sent, awaited)) for sent in commands]
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._pace.wait_s):
                    for reader in asyncio.as_completed(readers):
                        await reader
                        if not awaited:
                            break
        finally:
            await cancel_and_wait(readers)
        for name in awaited:
            self._finish(self._unanswered(name))

    async def _read(self, sent: Sent, awaited: dict[str, dict[str, bytes]]) -> None:
        """Take the outcomes of one command, until none of its sites is awaited for it."""
        unanswered, outcomes = awaited.keys() & set(sent.edges), sent.outcomes()
        while unanswered:
            outcome = await anext(outcomes)
            unanswered.discard(name := outcome.edge)
            if name not in awaited:
                continue
            awaited[name][sent.id] = outcome.answer
            if not outcome.ok:
                del awaited[name]
                self._finish(self._failure(outcome))
            elif len(awaited[name]) == len(self._sent[name]):
                answers = awaited.pop(name)
                self._finish(SiteOutcome(name, Status.ANSWERED, answers=[answers[one.id] for one in self._sent[name]]))

    def _failure(self, outcome: Outcome) -> SiteOutcome:
        if outcome.status == "expired":
            return self._unanswered(outcome.edge)
        return SiteOutcome(outcome.edge, Status.REFUSED, why_refused(outcome, self._fleet.site(outcome.edge).software))

    def _unanswered(self, name: str) -> SiteOutcome:
        reason = "the site is online, and has not answered yet"
        if self._pace.wait_s:
            has_it = any(name in sent.last and sent.last[name].status == "accepted" for sent in self._sent[name])
            cause = "it may be trying new settings" if has_it else "its link may have failed since its last report"
            reason = f"the site has not answered within {self._pace.wait_s:g} s; {cause}"
        return SiteOutcome(name, Status.NO_ANSWER, reason)

    def _finish(self, outcome: SiteOutcome) -> None:
        self._outcomes[outcome.site] = outcome
        self._on_event(outcome)


def why_not_online(site: SiteStatus) -> str:
    """Return what the core knows about a site that is not online."""
    if site.state is SiteState.UNKNOWN:
        return "the site has not connected yet"
    words = f"the site is {site.state}"
    if site.since_ms is not None:
        with suppress(OverflowError, ValueError, OSError):
            words = (
                f"the site has been {site.state} since {datetime.fromtimestamp(site.since_ms / 1000, UTC):%F %T} UTC"
            )
    return f"{words} ({site.reason})" if site.reason else words
