"""Adds ACLs to a cluster, and keeps the readers' exclusions in line with them."""

from collections.abc import Collection, Iterable, Sequence

from tidegate.kafka_admin import ApiMissing, KafkaAdmin, RequestRefused
from tidegate.kafka_admin.access import add_acls, list_acls, remove_acls
from tidegate.kafka_admin.stream_safety import gateway_streams
from tidegate_admin.notices import Notice
from tidegate_admin.trust.readers.exclusions import exclusions, watchers
from tidegate_admin.trust.readers.exposure import Exposure, exposures, without_secrets
from tidegate_admin.trust.readers.mapping_copies import update_copies
from tidegate_admin.trust.readers.mapping_rights import (
    VISIBLE_TO_ALL,
    missing_acls,
    needed_copies,
    readers_of_events,
    without_mappings,
)
from tidegate_admin.trust.readers.rights import principal
from tidegate_runtime.kafka_client.rights import ALTER_CLUSTER
from tidegate_runtime.kafka_client.topic_settings import has_device_events
from tidegate_wire.kafka.acls import Acl, AclFilter, Operation, Permission, ResourceType
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.mappings import MAPPINGS_STREAM


async def change_acls(
    admin: KafkaAdmin, *, denies: Collection[Acl] = (), acls: Sequence[Acl] = (), outdated: Collection[Acl] = ()
) -> None:
    """Add `denies`, then add `acls`, then remove `outdated`. In this order, an interruption never allows too much."""
    for added in (sorted(denies), acls):
        if added:
            await add_acls(admin, added)
    if outdated:
        await remove_acls(admin, [AclFilter(*acl) for acl in sorted(outdated)])


async def add_acls_by_hand(admin: KafkaAdmin, acls: Sequence[Acl]) -> list[Acl]:
    """Add any ACLs, and return them. If the gateway has mappings, the right to read events includes theirs."""
    before, added = await _list_for_change(admin), list(acls)
    if await _has_mappings(admin) and _concern_events(acls):
        everyones = [*before, *acls]
        readers = readers_of_events(everyones, await _streams_of_events(admin))
        added += missing_acls({who: readers[who] for who in readers.keys() & readers_of_events(acls, None)}, everyones)
    after = await _add(admin, before, added)
    if _concern_events(acls):
        await copy_mappings(admin, after)
    return added


async def copy_mappings(admin: KafkaAdmin, acls: Collection[Acl], *, searches_all: bool = False) -> None:
    """If the gateway has mappings, create and delete their copies as these ACLs, which are all, require."""
    if await _has_mappings(admin):
        readers = readers_of_events(acls, await _streams_of_events(admin))
        await update_copies(admin, needed_copies(readers, acls), searches_all=searches_all)


async def share_mappings(admin: KafkaAdmin, *, searches_all: bool = False) -> list[Notice]:
    """Let all who may read the gateway's events read the mappings for them. Warn of those for whom that fails."""
    grant = f"`tidegate acl add NAME --allow read --stream {MAPPINGS_STREAM}`"
    added: list[Acl] = []
    try:
        before = await list_acls(admin, AclFilter())
        readers = readers_of_events(before, await _streams_of_events(admin)) if before else {}
        added = missing_acls(readers, before)
        planned = [*before, *added]
        denies, outdated = _moved_exclusions(before, planned)
        after = {*planned, *denies} - outdated
        await update_copies(admin, needed_copies(readers, after), searches_all=searches_all)
        await change_acls(admin, denies=denies, acls=added, outdated=outdated)
    except ApiMissing:
        text = f"the cluster manages its ACLs elsewhere; there, let every sink and consumer read {MAPPINGS_STREAM}"
        return [Notice("warning", text)]
    except RequestRefused as error:
        if error.code is ErrorCode.security_disabled or added == [VISIBLE_TO_ALL]:  # no reader lacks a right
            return []
        text = f"some readers may not get their mappings, and then stop: {error}"
        return [Notice("warning", f"{text}; an administrator can run `tidegate reader repair`")]
    denied = {who for who, _ in without_mappings(readers, after)}
    granted = {acl.principal for acl in added if (acl.principal, acl.host) in readers} - denied - {principal("*")}
    notices = [Notice("note", f"{_names(granted)} may now read the mappings for their streams")] if granted else []
    if denied:
        text = f"the ACLs allow {_names(denied)} no mappings, so their consumers stop; see `tidegate acl list`"
        notices.append(Notice("warning", f"{text}, or allow all mappings with {grant}"))
    return notices


async def find_exposures(admin: KafkaAdmin, acls: Collection[Acl]) -> list[Exposure]:
    """Return the logins that see too much under these ACLs."""
    if not any(not one.has_secrets for one in exposures(acls, None)):
        return exposures(acls, None)
    streams = await _streams_of_events(admin)
    return exposures(acls, (await admin.describe_cluster()).topics if streams is None else streams)


async def narrow(admin: KafkaAdmin, exposure: Exposure) -> None:
    """Take away what a login should not see. It first gets what replaces that, so that it keeps working."""
    before = await list_acls(admin, AclFilter())
    kept = [acl for acl in before if acl not in exposure.acls]
    if exposure.has_secrets:
        added = without_secrets(exposure.acls)
    else:
        readers = readers_of_events(kept, None)
        own = {who: patterns for who, patterns in readers.items() if who[0] == principal(exposure.name)}
        added = missing_acls(own, [*kept, *exclusions(kept)])
    denies, outdated = _moved_exclusions(before, [*kept, *added])
    await copy_mappings(admin, {*kept, *added, *denies} - outdated)
    await change_acls(admin, acls=added, outdated=outdated)
    await change_acls(admin, denies=denies, outdated=exposure.acls)


def _concern_events(acls: Iterable[Acl]) -> bool:
    """Whether these ACLs can change which mappings a login needs."""
    on_topics = (acl for acl in acls if acl.resource is ResourceType.TOPIC)
    read = (acl.name for acl in on_topics if acl.operation in (Operation.READ, Operation.ALL))
    return any(has_device_events(name) or name.startswith(MAPPINGS_STREAM) for name in read)


async def _has_mappings(admin: KafkaAdmin) -> bool:
    return MAPPINGS_STREAM in (await admin.describe_cluster()).topics


def _names(principals: Collection[str]) -> str:
    return ", ".join(sorted(one.removeprefix(principal("")) for one in principals))


async def _streams_of_events(admin: KafkaAdmin) -> list[str] | None:
    """Return the gateway's streams on a cluster that others may share, or None if all streams are the gateway's."""
    if await admin.is_built_in_core():
        return None
    return [topic.name for topic in await gateway_streams(admin) if has_device_events(topic.name)]


async def _add(admin: KafkaAdmin, before: Collection[Acl], acls: Sequence[Acl]) -> set[Acl]:
    """Add ACLs, and return all that exist then. A reader's exclusions move, because a deny outranks an allow."""
    denies, outdated = _moved_exclusions(before, [*before, *acls])
    await change_acls(admin, denies=denies, acls=acls, outdated=outdated)
    return {*before, *acls, *denies} - outdated


async def remove_acls_by_hand(admin: KafkaAdmin, filters: Sequence[AclFilter]) -> list[Acl]:
    """Remove any ACLs, and return them. A reader's wildcard does not take over an internal stream that it loses."""
    before = await _list_for_change(admin)
    removed = await remove_acls(admin, filters)
    denies, outdated = _moved_exclusions(before, set(before).difference(removed))
    await change_acls(admin, denies=denies, outdated=outdated)
    if _concern_events(removed):
        await copy_mappings(admin, {*before, *denies} - outdated - set(removed))
    return removed


async def _list_for_change(admin: KafkaAdmin) -> list[Acl]:
    try:
        return await list_acls(admin, AclFilter())
    except RequestRefused as error:
        if error.missing is not None:
            error.missing = ALTER_CLUSTER  # the change needs it, and it includes Describe
        raise


def _moved_exclusions(before: Collection[Acl], after: Collection[Acl]) -> tuple[set[Acl], set[Acl]]:
    """Return the exclusions to add and to remove, for the logins whose allows change.

    A login that has always lacked its exclusions may rely on that, and is left to `reader repair`.
    """
    changed = {acl.principal for acl in set(before) ^ set(after) if acl.permission is Permission.ALLOW}
    due = {acl for acl in exclusions(before) if acl.principal in changed}
    had = due.intersection(before)
    lacking = {acl.principal for acl in due} & watchers(before)
    readers = {acl.principal for acl in had} | (changed & watchers(after) - lacking)
    needed = {acl for acl in exclusions(after) if acl.principal in readers}
    return needed - had, had.intersection(after) - needed
