"""Words the sites that are not in their desired state. It does no I/O.

The gateway compares each site, and `status` only shows the result. A site that is on its way needs no attention.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from tidegate_admin.observe.state.finding import Finding, some
from tidegate_admin.observe.state.model import Difference, EdgeView, Snapshot
from tidegate_runtime import causes
from tidegate_runtime.desired.account_history import NO_ACCOUNTS
from tidegate_runtime.desired.progress import UNDER_WAY, State
from tidegate_runtime.desired.records import Subject

_APART_MAX: Final = 5
"""More sites with the same subject and state share one line."""
_FAILED: Final = (State.REFUSED, State.FAILED, State.ROLLED_BACK)

_AGAIN: Final = {
    Subject.SETTINGS: "`tidegate config apply`",
    Subject.ACCOUNTS: "`tidegate device sync {site}`",
    Subject.VERSION: "`tidegate site upgrade`",
}
_HINTS: Final = {
    (Subject.ACCOUNTS, State.NEWER): (
        "If the server was restored or rolled back, keep them with `tidegate device adopt {site}`. "
        "For a restored SD card or another cause, see `tidegate manual sites/desired-state`."
    ),
    (
        Subject.ACCOUNTS,
        State.LEFT_OUT,
    ): "Run `tidegate device add {site}/NAME`, or `tidegate device remove {site}/NAME`.",
    (Subject.SETTINGS, State.NEWER): "`tidegate config diff` shows them, and `tidegate config apply` replaces them.",
    (Subject.VERSION, State.NEWER): "Declare the version that it should run with `tidegate site upgrade`.",
    (Subject.VERSION, State.LEFT_OUT): "To keep it at its version, run `tidegate site upgrade --cancel {site}`.",
    (Subject.VERSION, State.UNABLE): "To keep it at its version, run `tidegate site upgrade --cancel {site}`.",
}
_OWN_REPORTS: Final = {
    Subject.SETTINGS: (causes.SETTINGS_REJECTED, {State.REFUSED, State.ROLLED_BACK}),
    Subject.ACCOUNTS: (causes.NO_ACCOUNTS, set[State]()),
    Subject.VERSION: (causes.UPGRADE_FAILED, {State.FAILED, State.ROLLED_BACK}),
}
"""The causes that a site's own report shows, and the states that would only repeat them."""


def under_way(differences: Sequence[Difference], *, everything: bool) -> list[str]:
    """Return texts such as `settings: 2 offline (a, b)`, for the sites that need no attention of their own."""
    groups = defaultdict[tuple[Subject, State], list[str]](list)
    for one in _waiting(differences):
        groups[one.subject, one.state].append(one.site)
    return [
        f"{subject}: {len(sites):,} {state} ({', '.join(sites) if everything else some(sites)})"
        for (subject, state), sites in sorted(groups.items())
    ]


def _waiting(differences: Sequence[Difference]) -> list[Difference]:
    """Return the sites that are on their way, or whose rollout has stopped at a site that has its own finding."""
    failed = {one.target.partition("/")[0] for one in differences if one.state in _FAILED}
    return [
        one
        for one in differences
        if one.state in UNDER_WAY or (one.state is State.STOPPED and one.target.partition("/")[0] in failed)
    ]


def differing_sites(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the sites that don't reach their desired state without the operator."""
    waiting = set(_waiting(snapshot.differences))
    stuck = [one for one in snapshot.differences if one not in waiting]
    edges = {edge.name: edge for edge in snapshot.edges} if stuck else {}
    groups = defaultdict[tuple[Subject, State], list[Difference]](list)
    for one in stuck:
        if one.site in edges and not _is_in_own_report(one, edges[one.site]):
            groups[one.subject, one.state].append(one)
    for (subject, state), group in groups.items():
        cause = causes.ACCOUNTS_NEWER if (subject, state) == (Subject.ACCOUNTS, State.NEWER) else causes.SITE_DIFFERS
        word = "" if cause is causes.ACCOUNTS_NEWER else f"{subject} {state}"
        hint = _HINTS.get((subject, state), f"Remove the cause, and run {_AGAIN[subject]} again.")
        if len(group) > _APART_MAX:
            first, names = group[0], some([one.site for one in group])
            text = f"These sites lack their desired {subject} ({state}): {names}. {first.site}: {first.reason}."
            hint = f"`tidegate site desired` lists them. {hint.format(site='SITE')}"
            yield Finding(cause, "edge:", text, hint, word=word)
            continue
        for one in group:
            text = ": ".join(filter(None, (f"Edge {one.site} lacks its desired {subject} ({state})", one.reason)))
            yield Finding(cause, f"edge:{one.site}", f"{text}.", hint.format(site=one.site), word=word)


def _is_in_own_report(difference: Difference, edge: EdgeView) -> bool:
    cause, states = _OWN_REPORTS[difference.subject]
    return difference.state in states and edge.has_trouble(cause.kind)


def unpublished_accounts(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the online sites that differ from the CA's folder, because the gateway has other accounts or none."""
    folder = snapshot.ca_folder
    if folder.error:
        text = f"The sites can't be compared with the CA's folder: {folder.error}."
        yield Finding(causes.UNREADABLE, "status:ca", text, "Correct the file, or restore it from a backup.")
    known = {(one.site, one.target.partition("@")[0]) for one in snapshot.differences}
    groups = defaultdict[causes.Cause, list[str]](list)
    for edge in snapshot.edges:
        history, digest = folder.accounts.get(edge.name), edge.accounts_digest
        is_current = edge.online and not edge.has_trouble(causes.NO_ACCOUNTS.kind)
        if history and is_current and digest not in ("", history.digest) and (edge.name, history.digest) not in known:
            is_blank = digest == NO_ACCOUNTS and not edge.has_accounts
            groups[causes.NO_ACCOUNTS if is_blank else causes.ACCOUNTS_DIFFER].append(edge.name)
    for cause, names in groups.items():
        text = "The device accounts of these sites differ from the CA's folder"
        text = "These sites should have device accounts, and have none" if cause is causes.NO_ACCOUNTS else text
        site = names[0] if len(names) == 1 else ""
        hint = f"Run `{f'tidegate device sync {site}'.strip()}`."
        yield Finding(cause, f"edge:{site}", f"{text}: {some(names)}.", hint)
