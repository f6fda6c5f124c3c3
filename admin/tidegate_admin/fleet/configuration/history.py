"""Records what `config apply` replaces, and builds the declarations that bring it back. It does no I/O."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from tidegate_runtime.desired.declarations import DeclaredSettings, Layer, Previous, id_at, time_of
from tidegate_runtime.desired.progress import SiteProgress, State
from tidegate_runtime.desired.scope import Labels, Match, Scope
from tidegate_runtime.desired.settings import content_of
from tidegate_runtime.desired.state import DesiredState
from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.desired_config import Document, as_text
from tidegate_wire.uplink.json_fields import UplinkMessageError


class History:
    """The declared settings, and what has become of them at the sites."""

    def __init__(self, state: DesiredState, progress: Mapping[str, SiteProgress]) -> None:
        self._state, self._progress = state, progress

    def recorded(self, new: DeclaredSettings, has: Mapping[str, Document | None]) -> DeclaredSettings:
        """Return a new declaration with what it replaces. Applying the same file again keeps the way back."""
        repeated = {one.id: one for one in self._state.of_kind(DeclaredSettings) if _is_repeat(one, new)}
        groups: dict[str, tuple[Document, list[str]]] = {}
        for site, document in has.items():
            last = self._counting_for(site)
            earlier = last.previous.document(site) if last and last.previous and last.id in repeated else None
            if had := earlier or document:
                groups.setdefault(content_of(had), (had, []))[1].append(site)
        documents = tuple(Layer(one.settings, one.devices, Match(frozenset(sites))) for one, sites in groups.values())
        wider = [one for one in self._state.of_kind(DeclaredSettings) if one.scope.includes(new.scope)]
        if not wider:
            return replace(new, previous=Previous(documents=documents))
        last = wider[-1]
        file = last.previous if last.previous and (last.id in repeated or self._is_in_doubt(last)) else last
        meant = _forwards(last) if last.may_stop_readings else last.meant_forwards
        previous = Previous(documents=documents, layers=file.layers, sites=file.sites)
        return replace(new, previous=previous, meant_forwards=meant & _forwards(new))

    def undoing(self, sites: Sequence[str], known: Iterable[str], first_id: str) -> list[DeclaredSettings]:
        """Return the declarations that undo the last `config apply`, or the last one of each named site.

        The later declaration comes first, and is to be stored first.

        Raises:
            RefusedError: the previous settings are not known.
        """
        lasts = [*map(self._counting_for, sites)] or [self._last_applied()]
        files = [_previous_file(last, first_id) for last in lasts]
        if sites:
            had = {site: self._had(site, *pair) for site, pair in zip(sites, files, strict=True)}
            return [replace(_pinning(files[0][0], first_id, had), undoes=max(one.id for one in lasts if one))]
        file, previous = files[0]
        assert lasts[0] is not None
        scope, had = self._state.scope_of(lasts[0]), {}
        for site in {*known, *scope.names}:
            if scope.has(site, self.labels(site)) and (document := previous.document(site)):
                had[site] = document
                with suppress(UplinkMessageError):
                    if content_of(file.document(site, self.labels(site), 0)) == content_of(document):
                        del had[site]  # it keeps following its labels
        file = replace(file, scope=Scope(scope.names.difference(had), scope.matches))
        both = _pinning(file, id_at(time_of(first_id) + 1), had), file
        return [one for one in both if one.scope != Scope()]

    def may_change_forward(self, sites: Sequence[str], undoing: Sequence[DeclaredSettings]) -> bool:
        """Whether the declarations that `undoing` has returned, or those that they undo, set `forward`."""
        lasts = [*map(self._counting_for, sites)] or [self._last_applied()]
        return any(_forwards(one) for one in (*lasts, *undoing) if one)

    def labels(self, site: str) -> Labels:
        """Return a site's labels, as the gateway has them."""
        return self._state.labels[site].labels if site in self._state.labels else {}

    def _last_applied(self) -> DeclaredSettings | None:
        """Return the latest declaration, apart from those that have undone it for some of its sites."""
        latest_first = self._state.of_kind(DeclaredSettings)[::-1]
        return next((one for one in latest_first if one.undoes not in self._state.declarations), None)

    def _had(self, site: str, file: DeclaredSettings, previous: Previous) -> Document:
        return previous.document(site) or file.document(site, self.labels(site), 0)

    def _counting_for(self, site: str) -> DeclaredSettings | None:
        return self._state.latest(DeclaredSettings, site, self.labels(site))

    def _is_in_doubt(self, declared: DeclaredSettings) -> bool:
        """Whether a declaration has stopped, or has sites and works at none of them."""
        tracks = (one.settings for one in self._progress.values())
        states = {track.state for track in tracks if track and track.declaration == declared.id}
        return bool(states) and (State.IN_SYNC not in states or bool(states & {State.STOPPED, State.ROLLED_BACK}))


def _previous_file(last: DeclaredSettings | None, declaration_id: str) -> tuple[DeclaredSettings, Previous]:
    if last is None or last.previous is None:
        why = "the last change was a rollback, or is from an earlier version" if last else "no settings are declared"
        raise RefusedError(
            f"the gateway has no previous settings to return to, because {why}",
            hint="run `tidegate config apply` with the file that you want",
        )
    file = DeclaredSettings(
        id=declaration_id,
        scope=last.scope,
        channel=last.channel,
        revision=0,
        layers=last.previous.layers,
        sites=last.previous.sites,
        hold_s=last.hold_s,
        trial_s=last.trial_s,
    )
    return file, last.previous


def _pinning(file: DeclaredSettings, declaration_id: str, documents: Mapping[str, Document]) -> DeclaredSettings:
    pinned = DeclaredSettings.of_documents(declaration_id, 0, documents)
    return replace(pinned, channel=file.channel, hold_s=file.hold_s, trial_s=file.trial_s)


def _is_repeat(last: DeclaredSettings, new: DeclaredSettings) -> bool:
    """A declaration for named sites has only their tables."""
    names = {*last.sites, *new.sites}
    shared = (name for name in names if all(one.scope.matches or name in one.scope.names for one in (last, new)))
    return last.layers == new.layers and all(last.sites.get(name) == new.sites.get(name) for name in shared)


def _forwards(declared: DeclaredSettings) -> frozenset[str]:
    layers = (*declared.layers, *declared.sites.values())
    return frozenset(as_text(one.settings["forward"]) for one in layers if "forward" in one.settings)
