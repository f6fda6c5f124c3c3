"""Builds the desired state from the records of `tidegate.desired`, and finds the declaration that counts for a site."""

from collections.abc import Iterable
from typing import Final

from tidegate_runtime.desired.declarations import (
    ID,
    AccountRule,
    Declaration,
    DeclaredSettings,
    DeclaredVersion,
    SiteAccounts,
    SiteLabels,
    time_of,
)
from tidegate_runtime.desired.records import PARTS_MAX, Subject, decode
from tidegate_runtime.desired.scope import Labels, Match, Scope
from tidegate_wire.uplink.json_fields import UplinkMessageError

LABELS_KEY: Final = "site-labels"
ACCOUNTS_KEY: Final = "site-accounts"
"""A site's name follows these, after a slash."""

_KINDS: Final[dict[str, type[Declaration]]] = {
    kind.subject: kind for kind in (DeclaredSettings, AccountRule, DeclaredVersion)
}


class DesiredState:
    """What operators have declared."""

    def __init__(self) -> None:
        self.declarations: dict[str, Declaration] = {}
        self.labels: dict[str, SiteLabels] = {}
        self.accounts: dict[str, SiteAccounts] = {}
        self.unreadable: dict[str, Subject] = {}
        """The declarations that can't be read, by id. They may have replaced any earlier one."""
        self._keys: dict[str, dict[str, bytes]] = {}
        """The keys of each declaration's records. The values are kept only until all of them are there."""
        self._index: dict[type, tuple[dict[str, Declaration], list[Declaration]]] = {}
        self.newest_id = ""
        """The id of the latest declaration that has been seen."""
        self.revision = 0
        """The highest revision of settings that has been seen."""

    def __bool__(self) -> bool:
        return bool(self.declarations or self.accounts or self.unreadable)

    def take(self, key: str, value: bytes | None) -> str | None:
        """Take a record, and return the one site that it concerns, or None if it may concern any.

        Raises:
            UplinkMessageError: the record can't be read.
        """
        kind, _, rest = key.partition("/")
        if kind == LABELS_KEY:
            _put(self.labels, rest, decode(SiteLabels, value) if value else None)
        elif kind == ACCOUNTS_KEY:
            _put(self.accounts, rest, decode(SiteAccounts, value) if value else None)
        else:
            if kind in _KINDS:  # a later version may write others
                self._take_part(Subject(kind), key, value)
            return None
        return rest

    def _take_part(self, subject: Subject, key: str, value: bytes | None) -> None:
        _, name, _, count = [*key.split("/"), "", "", ""][:4]
        if not (ID.fullmatch(name) and count.isascii() and count.isdigit() and 0 < int(count[:9]) <= PARTS_MAX):
            raise UplinkMessageError(f"{key[:80]!r} is not the key of a declaration")
        self._index.clear()
        if value is None:
            for table in (self.declarations, self.unreadable, self._keys):
                table.pop(name, None)
            return
        if name in self.declarations:
            return
        parts = self._keys.setdefault(name, {})
        parts[key] = value
        keys = [f"{subject}/{name}/{number}/{count}" for number in range(int(count))]
        if all(one in parts for one in keys):
            self.unreadable[name], self._keys[name] = subject, dict.fromkeys(keys, b"")
            self.newest_id = max(self.newest_id, name)
            if (declaration := decode(_KINDS[subject], b"".join(map(parts.__getitem__, keys)))).id != name:
                raise UplinkMessageError(f"{key} holds another declaration")
            self.declarations[name] = declaration
            del self.unreadable[name]
            if isinstance(declaration, DeclaredSettings):
                self.revision = max(self.revision, declaration.revision)

    def of_kind[D: Declaration](self, kind: type[D]) -> list[D]:
        """Return the declarations of one kind, the earliest first."""
        return [one for _, one in sorted(self.declarations.items()) if isinstance(one, kind)]

    @property
    def rules(self) -> list[AccountRule]:
        """The rules for shared accounts, the earliest first."""
        return [one for one in reversed(self._indexed(AccountRule)[1]) if isinstance(one, AccountRule)]

    def latest[D: Declaration](self, kind: type[D], site: str, labels: Labels) -> D | None:
        """Return the declaration that counts for a site."""
        by_name, by_match = self._indexed(kind)
        named = by_name.get(site)
        if named and self._was_removed_since(site, named):
            named = None
        matched = next((one for one in by_match if any(m.has(site, labels) for m in one.scope.matches)), None)
        found = max(filter(None, (named, matched)), key=lambda one: one.id, default=None)
        return found if isinstance(found, kind) else None

    def scope_of(self, declaration: Declaration) -> Scope:
        """Return a declaration's scope without the named sites that were removed since."""
        names = (site for site in declaration.scope.names if not self._was_removed_since(site, declaration))
        return Scope(frozenset(names), declaration.scope.matches)

    def _was_removed_since(self, site: str, declaration: Declaration) -> bool:
        return site in self.labels and time_of(declaration.id) <= self.labels[site].removed_ms

    def superseded_keys(self, new: Declaration) -> list[str]:
        """Return the keys of the declarations that can never count again once `new` is stored."""
        same = self.of_kind(type(new))
        gone = [one.id for one in same if one.id < new.id and new.supersedes(one)]
        if Match() in new.scope.matches and not isinstance(new, AccountRule):
            gone += [name for name, subject in self.unreadable.items() if subject is new.subject]
        if not isinstance(new, AccountRule):
            by_name = self._indexed(type(new))[0] | dict.fromkeys(new.scope.names, new)
            in_use = {one.id for one in by_name.values()}
            gone += [one.id for one in same if not one.scope.matches and one.id not in in_use]
        return self.keys_of(gone)

    def keys_of(self, ids: Iterable[str]) -> list[str]:
        """Return the keys of these declarations' records."""
        return [key for name in dict.fromkeys(ids) for key in self._keys.get(name, ())]

    def _indexed(self, kind: type[Declaration]) -> tuple[dict[str, Declaration], list[Declaration]]:
        """Return the latest declaration that names each site, and those with matches, the latest first."""
        if kind not in self._index:
            ordered = self.of_kind(kind)
            by_name = {site: one for one in ordered for site in one.scope.names}
            self._index[kind] = by_name, [one for one in reversed(ordered) if one.scope.matches]
        return self._index[kind]


def _put[T](table: dict[str, T], site: str, value: T | None) -> None:
    if value is None:
        table.pop(site, None)
    else:
        table[site] = value
