"""Finds the logins that can read about other customers' sites, or can read secrets. It does no I/O."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

from tidegate.alarms import ALARMS_GROUP
from tidegate_admin.trust.readers.mapping_rights import readers_of_events
from tidegate_admin.trust.readers.rights import ALL_SITES, pattern_of, principal
from tidegate_runtime.desired.public import PUBLIC_SITES_STREAM
from tidegate_runtime.kafka_client.topic_settings import has_device_events
from tidegate_runtime.mapping_copy import is_read_by
from tidegate_wire.internal_streams import ERASURES_PREFIX, INTERNAL_STREAMS, OWN_PREFIXES, SECRET_STREAMS, streams_of
from tidegate_wire.kafka.acls import Acl, Operation, Permission, ResourceType, parse_pattern
from tidegate_wire.mappings import copy_stream
from tidegate_wire.uplink.latest import LATEST_PREFIX

SINK_LOGIN: Final = re.compile(r"tidegate-sink|sink-(postgres|parquet|mqtt)([.-].*)?")
"""The logins that `tidegate sink ... install` creates, and that `tidegate acl plan` proposes for a sink."""
_READERS_WRITE: Final = (*streams_of("completeness", "write"), *streams_of("alarms", "write"))


class Exposure(NamedTuple):
    """The ACLs by which one login sees too much."""

    name: str
    acls: frozenset[Acl]
    has_secrets: bool

    @property
    def streams(self) -> list[str]:
        """The streams that it should not read."""
        return sorted({pattern_of(acl) for acl in self.acls if acl.operation is Operation.READ})


def exposures(acls: Collection[Acl], streams: Collection[str] | None) -> list[Exposure]:
    """Return the logins that see too much.

    A reader does if it may read internal streams, although some of the gateway's `streams` of events are closed to it.
    With None, only a reader of `*` has no such stream. A login that the operator has allowed all sites is left out, and
    so is one that manages the gateway.
    """
    allowed = defaultdict[str, list[Acl]](list)
    denied = {acl._replace(permission=Permission.ALLOW) for acl in acls if acl.permission is Permission.DENY}
    for acl in acls:
        if acl.permission is Permission.ALLOW and acl.principal.startswith(principal("")) and acl not in denied:
            allowed[acl.principal.removeprefix(principal(""))].append(acl)
    found = (_exposure(name, own, streams) for name, own in sorted(allowed.items()) if name != "*")
    return [one for one in found if one.streams]


def without_secrets(acls: Iterable[Acl]) -> list[Acl]:
    """Return the ACLs that replace these, which reach streams with secrets, for a monitor or an alarm service."""
    public = [*(name for name, row in INTERNAL_STREAMS.items() if not row.has_secrets), f"{LATEST_PREFIX}*"]
    replacements = set()
    for acl in acls:
        replacements.add(acl._replace(operation=Operation.DESCRIBE))
        for stream in (one for one in public if one == PUBLIC_SITES_STREAM or fnmatchcase(one, pattern_of(acl))):
            pattern, name = parse_pattern(stream)
            replacements.add(acl._replace(pattern=pattern, name=name))
    return sorted(replacements)


def _exposure(name: str, acls: list[Acl], streams: Collection[str] | None) -> Exposure:
    internal = [one for one in acls if one.resource is ResourceType.TOPIC and one.name.startswith(OWN_PREFIXES)]
    writes = [one for one in internal if one.operation in (Operation.WRITE, Operation.ALL)]
    reads = [one for one in internal if one.operation is Operation.READ]
    if any(one.name not in _READERS_WRITE for one in writes):
        return Exposure(name, frozenset(), has_secrets=False)
    is_alarms = any(one.resource is ResourceType.GROUP and one.name == ALARMS_GROUP for one in acls)
    if is_alarms or (writes and any(one.resource is ResourceType.CLUSTER for one in acls)):  # or a monitor
        secret = (one for one in reads if any(fnmatchcase(stream, pattern_of(one)) for stream in SECRET_STREAMS))
        return Exposure(name, frozenset(secret), has_secrets=True)
    patterns = {one for own in readers_of_events(acls, None).values() for one in own}
    of_events = [one for one in streams or () if has_device_events(one)]
    reads_all = "*" in patterns or (streams is not None and all(is_read_by(patterns, one) for one in of_events))
    is_meant = SINK_LOGIN.fullmatch(name) or ALL_SITES in map(pattern_of, reads)
    if not patterns or reads_all or is_meant:
        return Exposure(name, frozenset(), has_secrets=False)
    shared = [one for one in reads if not one.name.startswith((LATEST_PREFIX, ERASURES_PREFIX))]
    shared = [one for one in shared if one.name != copy_stream(name)]
    return Exposure(name, frozenset([*shared, *writes]), has_secrets=False)
