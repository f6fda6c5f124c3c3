"""Starts the services of a restored server."""

import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from tidegate_admin.fleet.sites.bridge_client import LostRotationError
from tidegate_admin.install.server.install import admit_sites
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.server.progress import OnProgress, ServiceStarted
from tidegate_admin.install.server.record import ServerRecord
from tidegate_admin.install.server.settings import public_address
from tidegate_admin.install.service_manager import manager_of
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.overwriting import RestoredNode
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.rotation import FolderRotation
from tidegate_runtime.hints import as_root, log_hint
from tidegate_runtime.tls.rotations import Step, read_steps
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError


@dataclass(frozen=True, slots=True)
class Starter:
    """Starts services if they have a service manager."""

    layout: ServerLayout
    host: str
    node: RestoredNode | None
    on_progress: OnProgress
    notices: list[Notice] = field(default_factory=list)

    def start(self, names: Iterable[str]) -> list[TidegateError]:
        """Return the failures. Each service starts even if an earlier one does not work, which systemd retries."""
        failures = []
        for service in map(self.layout.installation, names if manager_of(self.layout.root) else ()):
            try:
                service.start()
                if service.component == "bridge" and dict(service.settings())["join_listen"]:
                    open_bridge(self.layout, self.host, self.notices, self.node)
                elif warnings := service.confirm_work():
                    self.notices.extend(warnings)
                    continue
                self.on_progress(ServiceStarted(service.unit.stem))
            except TidegateError as error:
                failures.append(error)
        return failures


def open_bridge(layout: ServerLayout, host: str, notices: list[Notice], node: RestoredNode | None = None) -> None:
    """Sync the site list of a restored bridge that runs. Raises `TidegateError` unless it then admits edges."""
    if rotation_steps(layout) and FolderRotation(layout.pki).has_new_key:
        text = "the site list can't be synced, because the old CA was retired after this backup"
        raise RefusedError(text, hint=f"run `{as_root('tidegate pki rotate --retire')}` again")
    if record := ServerRecord.of_containers(layout.record):
        host = record.inner_host("bridge")
    join = public_address(host, dict(layout.installation("bridge").settings())["join_listen"], "join_listen")
    if obstacle := admit_sites(layout, join, notices, is_restored=True):
        hint = "" if isinstance(obstacle, LostRotationError) else _admission_hint(layout, node)
        raise UnreachableError(f"the bridge admits no edge: {obstacle}", hint=hint)


def _admission_hint(layout: ServerLayout, node: RestoredNode | None) -> str:
    sync = as_root("tidegate site sync")
    if node is not None and node.waits_for:
        return f"restore or start the other nodes ({listed(node.waits_for)}), and then run `{sync}`"
    if not os.access(key := CaFolder(layout.pki).ca.key, os.F_OK):
        return f"put the CA's key at {key}, and run `{sync}`"
    return log_hint("bridge", "core", lines=40)


def rotation_steps(layout: ServerLayout) -> Sequence[Step]:
    """Return the steps of the CA's rotations."""
    try:
        return read_steps(CaFolder(layout.pki).rotations)
    except ConfigError:  # a damaged file must not prevent a restore
        return ()


def listed(nodes: frozenset[int]) -> str:
    """Return node ids as words."""
    return " or ".join(map(str, sorted(nodes)))
