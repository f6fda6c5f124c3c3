"""Finds out whether this server has lost its cluster, so that every command gives the services' own diagnosis."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

lazy from pydantic import BaseModel

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_runtime.address import Address
from tidegate_runtime.cluster_file import CLUSTER_FILE_NAME, RememberedCluster
from tidegate_wire.errors import IntegrityError, TidegateError
lazy from tidegate_admin.install.rollback import Rollback
lazy from tidegate_admin.observe.state.finding import Finding
lazy from tidegate_admin.observe.state.model import Alert
lazy from tidegate_admin.recovery.backup.folder import ServerBackup
lazy from tidegate_admin.recovery.backup.overwriting import may_refill
lazy from tidegate_core.cluster.known_cluster import STATE_FOLDER, KnownCluster
lazy from tidegate_core.cluster.known_voters import KnownVoters
lazy from tidegate_runtime.causes import CLUSTER_LOST


def known_cluster(layout: ServerLayout | None, settings: BaseModel) -> KnownCluster:
    """Return what a node with these settings remembers. Only an installed node has a `layout`. Raises `OSError`."""
    default_file = layout.root / "var/lib/tidegate" / STATE_FOLDER / CLUSTER_FILE_NAME if layout else None
    return KnownCluster(cast("Any", settings), default_file)


def obstacle_to_node(layout: ServerLayout | None, settings: BaseModel) -> IntegrityError | None:
    """Return the error with which a node with these settings would exit, even if other nodes are running."""
    voters = KnownVoters(cast("Any", settings), Address.parse(dict(settings)["listen"])).addresses
    return known_cluster(layout, settings).obstacle(voters)


def remembered_cluster_id(layout: ServerLayout) -> str:
    """Return the cluster that the server's node belongs to, or an empty text if that is not known."""
    with suppress(TidegateError, OSError):
        if (layout.etc / "core.toml").exists():
            return known_cluster(layout, layout.installation("core").settings()).cluster_id
    return ""


def lacks_only_data(layout: ServerLayout, backup: ServerBackup) -> bool:
    """Whether the server's node has its settings but not its data, and belongs to the backup's gateway."""
    with suppress(TidegateError, OSError):
        if (node := layout.installation("core")).config.exists():
            known = known_cluster(layout, node.settings())
            return may_refill(
                backup.cluster_id,
                known.cluster_id,
                has_lost_data=bool(known.lost_data()),
                has_foreign_data=bool(known.foreign_data()),
                has_same_ca=lambda: layout.authorities.read_bytes() in (entry.content for entry in backup.entries()),
            )
    return False


def bridge_cluster_files(layout: ServerLayout) -> list[Path]:
    """The bridge's cluster files. Their place depends on whether systemd has started the bridge."""
    files = set(layout.root.glob(f"var/lib/tidegate/bridge*/*{CLUSTER_FILE_NAME}"))
    with suppress(TidegateError):
        if (layout.etc / "bridge.toml").exists():
            files |= {dict(layout.installation("bridge").settings())["cluster_file"]} - {None}
    return sorted(filter(Path.exists, files))


def forget_cluster(layout: ServerLayout, component: str, settings: BaseModel, rollback: Rollback) -> None:
    """Let the node or the bridge, which has these settings, accept whichever cluster it finds at its next start."""
    files = [known_cluster(layout, settings).file] if component == "core" else bridge_cluster_files(layout)
    for file in filter(None, files):
        if file.exists():
            rollback.protect(file)
            file.unlink()


def bridge_refusal(layout: ServerLayout) -> IntegrityError | None:
    """Return the error with which the server's bridge has refused its cluster at its last start, if it has."""
    for file in bridge_cluster_files(layout):
        if (remembered := RememberedCluster.read(file)) and remembered.refusal:
            reason, _, hint = remembered.refusal.partition("\n")
            return IntegrityError(reason, hint=hint)
    return None


def diagnose(core: str, *, answers: bool) -> IntegrityError | None:
    """Return what this machine's services have found wrong with the cluster at these addresses.

    If the cluster `answers`, an empty node that can copy from other nodes is no problem. A user who may not read the
    services' files gets None.
    """
    layout, addresses = ServerLayout(Path(os.environ.get("TIDEGATE_ROOT", "/"))), set(core.split(","))
    with suppress(TidegateError, OSError):
        if layout.has_service("core"):
            settings = layout.installation("core").settings()
            if addresses & {dict(settings)["advertise"], dict(settings)["listen"]}:
                error = obstacle_to_node(layout, settings)
                if error := error or (None if answers else known_cluster(layout, settings).lost_data()):
                    return error
    with suppress(TidegateError, OSError):
        if layout.has_service("bridge") and (error := bridge_refusal(layout)):
            return error if addresses & set(dict(layout.installation("bridge").settings())["core"]) else None
    return None


def cluster_alerts(core: str, now_ms: int) -> list[Alert]:
    """Return the diagnosis of a cluster that answers, for `tidegate status`."""
    if (error := diagnose(core, answers=True)) is None:
        return []
    text, hint = (f"{one[:1].upper()}{one[1:]}" for one in (str(error), f"{error.hint}."))
    return [Finding(CLUSTER_LOST, "cluster", text, hint).as_alert(now_ms)]
