"""Brings up to date what an earlier version has left outside its services: ACLs, the desired state and alert rules.

It runs whenever a bridge is installed or upgraded, so each step does nothing the second time. No step replaces a file
that the operator has edited. The only rights in use that a step takes away are those of monitors, and of this server's
alarm service, on the streams with secrets. The bridge gives both what they need in other streams.
"""

import asyncio
import hashlib
import re
from collections.abc import Collection
from pathlib import Path
from typing import Final

from tidegate.kafka_admin import ApiMissing, KafkaAdmin, RequestRefused
from tidegate.kafka_admin.access import list_acls
from tidegate_admin.cluster.access import ALARMS_WRITES, Rules
from tidegate_admin.fleet.desired.publishing import publish_folder
from tidegate_admin.install import systemd
from tidegate_admin.install.installation import shipped
from tidegate_admin.notices import Notice
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.trust.contexts.store import ContextFile
from tidegate_admin.trust.readers.exclusions import exclusions, watchers
from tidegate_admin.trust.readers.exposure import exposures
from tidegate_admin.trust.readers.grants import change_acls, narrow, share_mappings
from tidegate_admin.trust.readers.rights import ALARMS_READER, pattern_of, principal
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import TidegateError
from tidegate_wire.internal_streams import SECRET_STREAMS
from tidegate_wire.kafka.acls import Acl, AclFilter, Operation, Permission, ResourceType
from tidegate_wire.mappings import MAPPINGS_STREAM

_RELEASED_RULES: Final = {
    "e5dc4ef68565ae09ea142219428a7e0bab56aef33dd4596cdc25e913d86e8167",
    "971f742f30704e2a17e650b906765fbdd39d96257550cfd876ab9be3d89b6b88",
    "023e6434b9d7c54b4b87e957efa97fecbbdb809ba540eccafafcc0a5cc428354",
    "625ed617e449770f6b4bf0c8b23d22033b948f21ff37de5c856ff06742cc3a20",
    "78cc0e12d270db371d5119c2abb07f7d0560bebb78ace5be0edc528ec6cdb3e5",
    "220d74b32fa1a78cfdb3b9a2ff4152411287c73db3c08ed24e3ca661a15a47aa",
    "1e56f068c50ed318e3f0588ceacb2a330959e2774aaf75963e9ca07aea60f5ac",
}
"""The SHA-256 of each release's alerts.yml."""
_RULE_NAME: Final = re.compile(rb"alert: (Tidegate\w+)")
_CREATED_BY_BRIDGES: Final = frozenset({"tidegate.convergence", "tidegate.streams"})
_CREATED_ON_USE: Final = frozenset({*ALARMS_WRITES, "tidegate.mappings", "tidegate.erasures"})
"""These new streams share their first letter with a stream of 0.3.0. A reader's exclusions cover the other new ones."""


def migrate_gateway(root: Path) -> list[Notice]:
    """Run all steps. A step that fails returns a warning with the command to run."""
    notices = [*refresh_alert_rules(root), *asyncio.run(_close_new_streams(root))]
    if (ca_dir := root / "etc/tidegate/pki").is_dir():  # versions up to 0.3.0 kept the desired state only there
        notices += publish_folder(ca_dir, everything=True)
    return notices


def missing_denies(acls: Collection[Acl], streams: Collection[str]) -> set[Acl]:
    """Return the denies that keep the wildcards of earlier readers and bridges away from this version's new streams.

    A reader without any exclusion is older than 0.3.0, and may rely on its wildcard. Once there are alarms, a bridge's
    login may be the one that writes them. Both are left to the operator, and so is an administrator's login. A
    login that also has the role `fleet` keeps its right to write the desired state.
    """
    existing = set(acls)
    needed = {acl for acl in exclusions(acls) if acl.resource is ResourceType.TOPIC}
    narrowed = {acl.principal for acl in needed & existing}
    unused = {*_CREATED_BY_BRIDGES, *_CREATED_ON_USE.difference(streams)}
    denies = {acl for acl in needed if acl.principal in narrowed and acl.name in unused}
    watching = watchers(acls)
    denies |= {acl for acl in needed if acl.principal in watching and pattern_of(acl) in SECRET_STREAMS}
    exempt = {principal("*"), *(acl.principal for acl in acls if _is_beyond_a_bridge(acl))}
    has_alarms = not set(ALARMS_WRITES).isdisjoint(streams)
    for who, host in {(acl.principal, acl.host) for acl in acls if acl.operation is Operation.WRITE}:
        if who not in exempt and who.startswith(principal("")):
            role = Rules("bridge", host=host).acls(who)
            lacking = {acl for acl in role if acl.resource is not ResourceType.GROUP} - existing  # 0.6.0 had none there
            if all(acl.permission is Permission.DENY for acl in lacking):
                declares = not existing.isdisjoint(_writes_of("fleet", who, host))
                denies |= {acl for acl in lacking if not (has_alarms if acl.name in ALARMS_WRITES else declares)}
    return denies - existing


def _writes_of(role: str, who: str, host: str) -> set[Acl]:
    return {acl for acl in Rules(role, host=host).acls(who) if acl.operation is Operation.WRITE}


def _is_beyond_a_bridge(acl: Acl) -> bool:
    is_admin = acl.resource is ResourceType.CLUSTER and acl.operation in (Operation.ALTER, Operation.ALL)
    return acl.permission is Permission.ALLOW and (is_admin or acl.name in ALARMS_WRITES)


async def _close_new_streams(root: Path) -> list[Notice]:
    """Use the machine's context, because a user's current one may name another cluster."""
    try:
        saved = ContextFile.of_machine(root).read()
        if (context := saved.contexts.get(saved.current or "")) is None:
            return []
        async with KafkaAdmin(context.core, login=LoginOptions(context.completed({})).resolve()) as admin:
            try:
                acls = await list_acls(admin, AclFilter())
            except ApiMissing, RequestRefused:  # the cluster has no ACLs, or this machine does not manage them
                return []
            denies = missing_denies(acls, streams := (await admin.describe_cluster()).topics)
            await change_acls(admin, denies=denies)
            for found in exposures(acls, None):
                if found.has_secrets and found.name == ALARMS_READER:  # one on another machine may not be upgraded yet
                    await narrow(admin, found)
            # A reader to which the operator has denied the mappings would now stop without a copy of its own.
            notices = await share_mappings(admin) if MAPPINGS_STREAM in streams else []
    except (TidegateError, OSError) as error:
        remedy = "`tidegate reader repair`, and `tidegate acl add NAME --role bridge` for each bridge that has ACLs"
        return [Notice("warning", f"the ACLs were not updated: {error}; an administrator can run {remedy}")]
    names = ", ".join(sorted({acl.principal.removeprefix(principal("")) for acl in denies}))
    note = Notice("note", f"the wildcards of {names} now leave out the new internal streams, and those with secrets")
    return [*notices, note] if denies else notices


def refresh_alert_rules(root: Path) -> list[Notice]:
    """Replace a release's unchanged rules in the place that the manual gives them. Warn if edited ones lack alerts."""
    file, current = root / "etc/prometheus/alerts.yml", (shipped("prometheus") / "alerts.yml").read_bytes()
    remedy = "write the current rules with `tidegate monitoring DIR`, merge them, and reload Prometheus"
    try:
        if not file.is_file() or (installed := file.read_bytes()) == current:
            return []
        if file.is_symlink() or hashlib.sha256(installed).hexdigest() not in _RELEASED_RULES:
            names = set(_RULE_NAME.findall(installed))
            is_outdated = names and not names.issuperset(_RULE_NAME.findall(current))
            text = f"{file} lacks some of this version's alerts, and stays because it is your own version; {remedy}"
            return [Notice("warning", text)] if is_outdated else []
        replace_file(file, current, mode=0o644)
        if systemd.is_booted(root) and systemd.service_state("prometheus.service").pid:
            systemd.systemctl("reload", "prometheus.service")
    except (TidegateError, OSError) as error:
        return [Notice("warning", f"Prometheus may still use earlier alert rules: {error}; {remedy}")]
    return [Notice("note", f"{file} now has this version's alert rules")]
