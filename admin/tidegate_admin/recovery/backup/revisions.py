"""Numbers the states of a server's files, and recognises a rollback by those numbers.

A revision is the time of a change in milliseconds, raised if necessary so that it exceeds the one before. Comparing
the server's newest revision with the backup's can't detect a rollback, because the first change after the rollback
gives the server the higher revision again. So the server remembers the revisions that it has issued. A revision in the
backups that it should remember, and doesn't, is a lost revision.

For example, a server issues 100 and 200, a VM snapshot is taken, and the revocation of a site becomes revision 300.
The VM returns to the snapshot, and a new label becomes revision 400. The server now remembers 100, 200 and 400, so the
300 in its backup is lost. A revision 50 would not count as lost, because the server's memory doesn't reach back so far.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

REMEMBERED_MAX: Final = 256
"""How many revisions a server remembers besides its newest one."""


class LostRevision(NamedTuple):
    """A revision that a backup has, and that the server lacks because it was rolled back."""

    revision: int
    folder: str
    """The folder of the backups that has its change set."""


def with_next_revision(issued: Sequence[int], now_ms: int) -> list[int]:
    """Return the revisions that a server remembers after another change, oldest first."""
    newest = issued[-1] if issued else 0
    return [*issued[-REMEMBERED_MAX:], max(now_ms, newest + 1)]


def is_lost(revision: int, issued: Sequence[int]) -> bool:
    """Whether a revision in the backups shows that the server, which remembers `issued`, was rolled back."""
    return bool(issued) and revision not in issued and revision > min(issued)


def newest_lost(known: LostRevision | None, revision: int, folder: str, issued: Sequence[int]) -> LostRevision | None:
    """Return the server's lost revision, after it has found `revision` in a folder of backups."""
    if is_lost(revision, issued) and (known is None or revision > known.revision):
        return LostRevision(revision, folder)
    return known


def without_lost(issued: Sequence[int], lost: LostRevision) -> list[int]:
    """Return the revisions that a server remembers once it has recovered the lost revision, or has given it up.

    Its next change then ranks above the lost revision, and no earlier revision counts as lost again.
    """
    return [max([*issued, lost.revision])]
