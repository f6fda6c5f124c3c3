"""Adds ACLs to a cluster, and keeps the readers' exclusions in line with them."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from tidegate.kafka_admin import KafkaAdmin, RequestRefused
from tidegate.kafka_admin.access import add_acls, list_acls, remove_acls
from tidegate_admin.readers.exclusions import exclusions
from tidegate_runtime.kafka_client.rights import ALTER_CLUSTER
from tidegate_wire.kafka.acls import Acl, AclFilter, Permission


async def change_acls(
    admin: KafkaAdmin, *, denies: Collection[Acl] = (), acls: Sequence[Acl] = (), outdated: Collection[Acl] = ()
) -> None:
    """Add `denies`, then add `acls`, then remove `outdated`. In this order, an interruption never allows too much."""
    for added in (sorted(denies), acls):
        if added:
            await add_acls(admin, added)
    if outdated:
        await remove_acls(admin, [AclFilter(*acl) for acl in sorted(outdated)])


async def add_acls_by_hand(admin: KafkaAdmin, acls: Sequence[Acl]) -> None:
    """Add any ACLs. If they are for a reader that has exclusions, move those, because a deny outranks an allow."""
    before = await _list_for_change(admin)
    denies, outdated = _moved_exclusions(before, [*before, *acls])
    await change_acls(admin, denies=denies, acls=acls, outdated=outdated)


async def remove_acls_by_hand(admin: KafkaAdmin, filters: Sequence[AclFilter]) -> list[Acl]:
    """Remove any ACLs, and return them. A reader's wildcard does not take over an internal stream that it loses."""
    before = await _list_for_change(admin)
    removed = await remove_acls(admin, filters)
    denies, outdated = _moved_exclusions(before, set(before).difference(removed))
    await change_acls(admin, denies=denies, outdated=outdated)
    return removed


async def _list_for_change(admin: KafkaAdmin) -> list[Acl]:
    try:
        return await list_acls(admin, AclFilter())
    except RequestRefused as error:
        if error.missing is not None:
            error.missing = ALTER_CLUSTER  # the change needs it, and it includes Describe
        raise


def _moved_exclusions(before: Collection[Acl], after: Collection[Acl]) -> tuple[set[Acl], set[Acl]]:
    """Return the exclusions to add and to remove, for the readers that have some and whose allows change."""
    changed = {acl.principal for acl in set(before) ^ set(after) if acl.permission is Permission.ALLOW}
    had = {acl for acl in exclusions(before).intersection(before) if acl.principal in changed}
    readers = {acl.principal for acl in had}
    needed = {acl for acl in exclusions(after) if acl.principal in readers}
    return needed - had, had.intersection(after) - needed
