"""Compares a site's configuration with its desired one.

A report has only the version of the site's document. The gateway knows the document if it has sent it, and otherwise
asks for it. A document that is at least as new as the declaration, and that the gateway has not sent, comes from a
program or from before a restore of the server. It is left alone.
"""

import zlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from tidegate_runtime.desired.declarations import DeclaredSettings
from tidegate_runtime.desired.judgement import Correction, Judgement, Site
from tidegate_runtime.desired.progress import SettingsTrack, State
from tidegate_wire.uplink.commands import RefusalCode
from tidegate_wire.uplink.desired_config import SETTINGS_HANDLER, VERSION_MAX, Document, as_text
from tidegate_wire.uplink.json_fields import UplinkMessageError

_TRIALS_MAX: Final = 3
"""An edge that loses power during a trial makes this many."""


def content_of(document: Document) -> str:
    """Return a text that is equal for documents with equal settings."""
    return as_text([document.settings, document.devices])


def document_at(track: SettingsTrack | None, version: int) -> Document | None:
    """Return the document of a site that reports this version, if the gateway knows it."""
    known = (track.found, track.given, track.offered) if track else ()
    return next((one for one in (Document(), *known) if one is not None and one.version == version), None)


class SettingsJudge:
    """The `Judge` of desired configuration."""

    handler = SETTINGS_HANDLER

    def judge(self, site: Site, track: SettingsTrack | None) -> Judgement | None:
        """See `Judge`. A site that has left a declaration's scope keeps following it, until another one selects it."""
        declared = site.desired.latest(DeclaredSettings, site.name, site.labels)
        last = site.desired.declarations.get(track.declaration) if track else None
        if declared is None and isinstance(last, DeclaredSettings) and site.name not in last.scope.names:
            declared = last
        if declared is None:
            return None if track is None or track.given is None else _without_declaration(site, track)
        track = _with_offer_taken(site, track or SettingsTrack())
        version = _version(site, track)
        sent = (one.version + 1 for one in (track.given, track.offered) if one)
        next_version = min(VERSION_MAX, max(site.desired.revision, version % VERSION_MAX + 1, *sent))
        try:
            wanted = declared.document(site.name, site.labels, next_version)
        except UplinkMessageError as error:
            unfit = replace(track, target=declared.id, state=State.UNABLE, reason=str(error))
            return Judgement(track=unfit, declaration=declared)
        target = f"{declared.id}/{zlib.crc32(content_of(wanted).encode()):08x}"
        track, request = _compare(site, replace(track, target=target), declared, wanted)
        return Judgement(track=track, declaration=declared, channel=declared.channel, request=request)

    def answered(self, site: Site, track: SettingsTrack, answers: Sequence[bytes]) -> SettingsTrack:  # noqa: ARG002
        """See `Judge`."""
        document = Document.decode(answers[-1])
        if document in (track.offered, track.given):
            if document != track.given:
                track = replace(track, is_tested=document.is_tested, notes=document.notes)
            given = track.offered if document == track.offered else track.given
            return replace(
                track, given=given, offered=None, found=None, failures=() if given != track.given else track.failures
            )
        return replace(track, found=document)

    def refusal(self, code: str) -> State:
        """See `Judge`."""
        return State.ROLLED_BACK if code == RefusalCode.ROLLED_BACK else State.REFUSED


def _compare(
    site: Site, track: SettingsTrack, declared: DeclaredSettings, wanted: Document
) -> tuple[SettingsTrack, Correction | None]:
    version = _version(site, track)
    has, repair, failure = document_at(track, version), _repair(site, track), track.failure_at(track.target)
    is_equal = has is not None and content_of(has) == content_of(wanted)
    # An edge reports a refusal until it accepts a new document. That report may come after its answer.
    has_just_refused = track.attempt and track.failure_at(track.attempt.target)
    shows_refusal = track.failures and (site.report.settings_trouble or has_just_refused) and not failure
    if is_equal and not shows_refusal:
        given = replace(wanted, version=version) if version else None
        return replace(track, state=State.IN_SYNC, reason="", given=given, found=None, failures=()), None
    is_as_before = is_equal or (track.given is not None and content_of(track.given) == content_of(wanted))
    track = replace(track, reason="it has lost its configuration" if repair else "")
    if repair and (failure or is_as_before or declared.waves):
        return track, repair
    if failure:
        return replace(track, state=failure.state, reason=failure.reason), None
    if has is None and not repair:
        return track, Correction(payloads=[b""], after=track, is_question=True)
    if has is track.found and not (repair or is_equal) and version % VERSION_MAX >= declared.revision:
        reason = f"its configuration has version {version}, which the gateway has not sent"
        return replace(track, state=State.NEWER, reason=reason), None
    forward, had_forward = (as_text(one.settings.get("forward")) for one in (wanted, has or Document()))
    is_meant = declared.may_stop_readings or (forward != had_forward and forward in declared.meant_forwards)
    return track, replace(_offer(track, wanted, may_stop_readings=is_meant), is_paced=not is_as_before)


def _without_declaration(site: Site, track: SettingsTrack) -> Judgement:
    track = replace(_with_offer_taken(site, track), state=State.IN_SYNC, target="", reason="")
    return Judgement(track=track, request=_repair(site, track))


def _repair(site: Site, track: SettingsTrack) -> Correction | None:
    """Return the request that gives a new SD card or a restored edge the site's last working document."""
    if track.given is None or _version(site, track) >= track.given.version:
        return None
    target = f"repair/{track.given.version}"
    if track.failure_at(target):
        return None
    return replace(_offer(track, track.given, may_stop_readings=True), target=target)


def _offer(track: SettingsTrack, document: Document, *, may_stop_readings: bool) -> Correction:
    after = replace(track, offered=document, found=None)
    with suppress(UplinkMessageError):  # the largest document leaves no room for it
        document = replace(document, may_stop_readings=may_stop_readings)
    return Correction(payloads=[document.encode()], after=after, work_s=_TRIALS_MAX * document.trial_s)


def _with_offer_taken(site: Site, track: SettingsTrack) -> SettingsTrack:
    """The site's answer may be lost, and its report then shows that it has the document."""
    offered, attempt = track.offered, track.attempt
    if offered is None or offered.version != site.report.settings_version or attempt is None or attempt.is_question:
        return track
    is_awaited = not attempt.ended_ms
    return track if is_awaited or track.failure_at(attempt.target) else replace(track, given=offered, offered=None)


def _version(site: Site, track: SettingsTrack) -> int:
    last = track.found or track.given
    return last.version if last and (site.trusts_answer or not site.report.is_known) else site.report.settings_version
