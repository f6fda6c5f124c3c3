"""Revokes a site's earlier certificates once the edge with a later token of `site add` has taken over.

The join itself revokes nothing, because the machine may be a spare that never runs. While both edges run, neither is
revoked: both deliver their events, and `tidegate status` reports a duplicate edge id.
"""

import asyncio
import time
from dataclasses import dataclass
from typing import Final

import structlog

from tidegate_bridge.sites.follower import SiteListFollower
from tidegate_bridge.status.edge_roster import EdgeRoster
from tidegate_runtime.enrolment import FOLLOW_INTERVAL_S
from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.enrolment.site_list import SiteList, SiteRecord
from tidegate_runtime.enrolment.tokens import revocation_in
from tidegate_runtime.tls.certificates import Certificate
from tidegate_wire.errors import RefusedError, TidegateError

ALONE_S: Final = 60.0
"""Twice the longest pause, by default, before an edge that was disconnected tries again."""

_log = structlog.get_logger()


@dataclass(slots=True)
class _Takeover:
    revocation: str
    certificate_ends_ms: int
    """It identifies the new certificate in status reports."""
    alone_since_s: float


class SupersededCertificates:
    """The sites that have connected with a certificate whose predecessors are still valid."""

    def __init__(self, roster: EdgeRoster) -> None:
        self._roster = roster
        self._takeovers: dict[str, _Takeover] = {}

    def note(self, listed: SiteList, shown: Certificate, now_s: float) -> None:
        """Take a certificate with which a client has connected."""
        site, starts_s = shown.full_name or "", int(shown.starts.timestamp())
        join = listed.joins.get((site, starts_s))
        if join and not listed.revoked.has(site, starts_s - 1) and (signed := revocation_in(join.statement)):
            takeover = self._takeovers.get(site)
            since_s = takeover.alone_since_s if takeover and takeover.revocation == signed else now_s
            self._takeovers[site] = _Takeover(signed, round(1000 * shown.ends.timestamp()), since_s)
        elif site in self._takeovers:
            self._takeovers[site].alone_since_s = now_s

    def due(self, now_s: float) -> dict[str, str]:
        """Return the signed revocations that are due, by site. Call this about once a second."""
        for site, takeover in self._takeovers.items():
            report = self._roster.sole_report(site)
            if report is None or report.certificate_ends_ms != takeover.certificate_ends_ms:
                takeover.alone_since_s = now_s
        return {site: one.revocation for site, one in self._takeovers.items() if now_s >= one.alone_since_s + ALONE_S}

    async def run(self, site_list: SiteListFollower) -> None:
        """Write the revocations to the site list when they are due, until cancelled."""
        while True:
            await asyncio.sleep(FOLLOW_INTERVAL_S)
            for site, signed in self.due(time.monotonic()).items():
                try:
                    await site_list.write([SiteRecord(Statement.verified(signed, site_list.authorities()), signed)])
                    _log.info("earlier_certificates_revoked", site=site)
                except RefusedError as error:  # for example, the CA that signed the token is retired
                    hint = f"`tidegate site replace {site}` revokes all certificates, and prints a new token"
                    _log.warning("earlier_certificates_not_revoked", site=site, reason=str(error), hint=hint)
                except TidegateError:  # the core is offline
                    break
                del self._takeovers[site]
