"""Compares a site's device accounts with its desired ones.

Sending all accounts removes every other one. So the gateway first asks the site, and sends them only if what the site
has is known to be older. A site whose accounts may be newer still gets the operator's latest change.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from tidegate_runtime.desired.account_history import NO_ACCOUNTS, AccountHistory
from tidegate_runtime.desired.declarations import SiteAccounts, shared_accounts
from tidegate_runtime.desired.judgement import Correction, Judgement, Pages, Site
from tidegate_runtime.desired.progress import AccountsSeen, AccountsTrack, State
from tidegate_wire.uplink.device_accounts import ACCOUNTS_HANDLER, AccountReport, AccountUpdate, digest_of

ANSWER_VALID_MS: Final = 60_000
REPLACEMENT_MS: Final = 30 * 86_400_000
"""For this long after `site replace`, even an edge of 0.3.0 without accounts counts as new."""
_NOTES_MAX: Final = 5
_NOTE_LENGTH_MAX: Final = 600
_NEWER: Final = "its accounts may be newer than the gateway's"


class AccountsJudge:
    """The `Judge` of device accounts."""

    handler = ACCOUNTS_HANDLER

    def judge(self, site: Site, track: AccountsTrack | None) -> Judgement | None:
        """See `Judge`. A site of which the CA's folder has no accounts gets the shared ones."""
        everything: Sequence[bytes] | Pages
        if (wanted := site.desired.accounts.get(site.name)) is not None:
            everything = Pages(wanted, of_change=False)
        else:
            rules = site.desired.rules
            accounts, lacking = shared_accounts(rules, site.name, site.labels)
            if not (accounts or lacking or (track and track.aim and not track.aim[1])):
                return None
            everything = [page.encode() for page in AccountUpdate.pages(accounts, complete=True)]
            history, channel = AccountHistory(digest=digest_of(accounts)), rules[-1].channel if rules else ""
            wanted = SiteAccounts(history=history, stamp_ms=0, pages=0, lacking=tuple(lacking), channel=channel)
        track, request = _compare(site, replace(track or AccountsTrack(), target=wanted.target), wanted, everything)
        return Judgement(track=track, channel=wanted.channel, request=request)

    def answered(self, site: Site, track: AccountsTrack, answers: Sequence[bytes]) -> AccountsTrack:
        """See `Judge`."""
        reports = [AccountReport.decode(answer) for answer in answers]
        seen = AccountsSeen.of(reports[-1], site.report.started_ms)
        if track.attempt is None or track.attempt.is_question:
            return replace(track, found=seen)
        notes = dict.fromkeys(note[:_NOTE_LENGTH_MAX] for report in reports for note in report.notes)
        return replace(track, found=seen, left=seen if track.aim else None, notes=tuple(notes)[:_NOTES_MAX])

    def refusal(self, code: str) -> State:  # noqa: ARG002
        """See `Judge`."""
        return State.REFUSED


def _compare(
    site: Site, track: AccountsTrack, wanted: SiteAccounts, everything: Sequence[bytes] | Pages
) -> tuple[AccountsTrack, Correction | None]:
    history, digest, found = wanted.history, _digest(site, track), track.found
    aim = history.digest, history.changed_ms
    is_damaged = site.report.accounts == "damaged" and not site.trusts_answer
    if digest == history.digest and not is_damaged:
        track = replace(
            track, aim=aim, confirmed_ms=history.changed_ms, overwritten_ms=wanted.overwrite_ms, failures=()
        )
        if wanted.lacking:
            reason = f"it has no password for {', '.join(wanted.lacking[:5])}, because each site has its own"
            return replace(track, state=State.LEFT_OUT, reason=reason), None
        return replace(track, state=State.IN_SYNC, reason=""), None
    if failure := track.failure_at(track.target):
        return replace(track, state=failure.state, reason=failure.reason), None
    track = replace(track, reason="it has lost its accounts" if digest == NO_ACCOUNTS and track.aim else "")
    attempt = track.attempt
    if found is None or found.digest != digest or attempt is None or attempt.target != track.target:
        return track, Correction(payloads=[b""], after=track, is_question=True)
    is_overruled = max(track.overwritten_ms, found.changed_ms) < wanted.overwrite_ms
    is_replacement = not (found.count or found.changed_ms) and site.now_ms < wanted.replaced_ms + REPLACEMENT_MS
    has_had_change = track.delivered == track.target or track.aim == aim
    if is_overruled or is_replacement or is_older(found, site.report.accounts, track, history):
        is_change = wanted.change_pages and found.digest == wanted.change_from and not is_damaged
        after = replace(track, aim=aim, left=None)
        request = Correction(payloads=Pages(wanted, of_change=True) if is_change else everything, after=after)
    elif wanted.change_pages and found.changed_ms < wanted.stamp_ms and not has_had_change:
        request = Correction(payloads=Pages(wanted, of_change=True), after=replace(track, aim=None, left=None))
    else:
        return replace(track, state=State.NEWER, reason=_NEWER), None
    if not (attempt.is_question and attempt.is_answered and site.now_ms < attempt.ended_ms + ANSWER_VALID_MS):
        return track, Correction(payloads=[b""], after=track, is_question=True)
    return track, request


def is_older(found: AccountsSeen, reported: str, track: AccountsTrack, history: AccountHistory) -> bool:
    """Whether a site that differs has lost its accounts, or has older ones. `reported` is its report's `accounts`."""
    # A new edge that has joined with a login requirement reports `present`, as does one whose accounts were removed.
    if not (found.count or found.changed_ms) and (found.is_timed or reported != "present"):
        return True
    history = replace(history, confirmed_ms=max(history.confirmed_ms, track.confirmed_ms))
    if track.aim and track.left and (track.left.digest, track.left.changed_ms) == (found.digest, found.changed_ms):
        digest, since_ms = track.aim  # shared accounts alone have no history
        return not since_ms or digest == history.digest or history.is_older(digest, since_ms)
    return history.is_older(found.digest, found.changed_ms)


def _digest(site: Site, track: AccountsTrack) -> str | None:
    """Return the digest of the site's accounts, or None if it is unknown. Edges before 0.3.0 report none."""
    report, found = site.report, track.found
    if found and (site.trusts_answer or (not report.accounts_digest and found.started_ms == report.started_ms)):
        return found.digest
    if not report.is_known:
        return track.aim[0] if track.aim and track.state is State.IN_SYNC else None
    return report.accounts_digest or None
