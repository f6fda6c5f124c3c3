"""Keeps a node that has lost its data, or has another cluster's, from starting as if it were new (ADR 0057)."""

import os
from collections.abc import Collection
from pathlib import Path
from typing import Final
from uuid import UUID

import structlog

from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.partition.data_dir import META_NAME, DataDir, Founders, new_cluster_id, read_meta
from tidegate_core.settings import CoreSettings
from tidegate_runtime.cluster_file import CLUSTER_FILE_NAME, RememberedCluster, in_state_directory
from tidegate_runtime.hints import as_root, restore_command
from tidegate_wire.errors import IntegrityError
from tidegate_wire.identifiers import NodeId

STATE_FOLDER: Final = "core-tls"
"""The service's second state directory, which is not on the data disk."""

_log = structlog.get_logger()


class KnownCluster:
    """The cluster that a node belonged to when it last ran. Its methods raise `OSError` if a file can't be read."""

    def __init__(self, settings: CoreSettings, default_file: Path | None = None) -> None:
        """`default_file` is where systemd would have the node keep the file, for a caller that is not the service."""
        self._settings = settings
        beside_voters = settings.voters_file and settings.voters_file.with_name(CLUSTER_FILE_NAME)
        self.file = settings.cluster_file or beside_voters or default_file or in_state_directory(STATE_FOLDER)
        remembered = RememberedCluster.read(self.file)
        self.cluster_id = remembered.cluster_id if remembered else ""
        # If all of /var/lib/tidegate is lost, the only trace is that the settings name a certificate in there.
        certificate = settings.tls_certificate
        lacks_state = bool(certificate and certificate.parent.name == STATE_FOLDER and not certificate.exists())
        self._has_run = remembered is not None or lacks_state
        self._name = f"cluster {self.cluster_id}" if self.cluster_id else "a cluster"

    def lost_data(self) -> IntegrityError | None:
        """Return the error that describes what the data directory has lost, if anything."""
        path = self._settings.data_dir
        if not self._has_run:
            return None
        has_log = any((path / f"{METADATA_TOPIC}-0").glob("*"))
        if self._found_id():
            found = "" if has_log else f"has no metadata log ({METADATA_TOPIC}-0)"
        elif has_log:
            found = f"has no {META_NAME}"
        else:
            found = "holds no data" if os.path.lexists(path) else "does not exist"
        if not found:
            return None
        return IntegrityError(
            f"the core's data is gone: node {self._settings.node_id} belongs to {self._name}, but {path} {found}",
            hint="if the data disk is not mounted, mount it and start tidegate-core; if the data is lost, run "
            f"`{restore_command()}`; without a backup, {self._anew}, and the sites resend the events "
            "that they still have",
        )

    def foreign_data(self) -> IntegrityError | None:
        """Return the error for a data directory of another cluster, if it is one."""
        if not self.cluster_id or (found := self._found_id()) in ("", self.cluster_id):
            return None
        return IntegrityError(
            f"the core's data is another cluster's: node {self._settings.node_id} belongs to {self._name}, but "
            f"{self._settings.data_dir} holds cluster {found}",
            hint=f"mount this server's own data disk and start tidegate-core, or run `{restore_command()} --replace`; "
            f"to go on with the other cluster, {self._anew}",
        )

    def obstacle(self, voters: Collection[NodeId]) -> IntegrityError | None:
        """Return why the node may not start. A node that knows other voters can copy its lost data from them."""
        return self.foreign_data() or (self.lost_data() if set(voters) == {self._settings.node_id} else None)

    def check(self, voters: Collection[NodeId]) -> None:
        """Raise the `obstacle`. This writes nothing, because the directory may be the mount point of a missing disk."""
        if error := self.obstacle(voters):
            raise error
        if error := self.lost_data():
            hint = "the node copies its data from the other nodes; if they have lost theirs too, restore the backups"
            _log.warning("data_missing", reason=str(error), hint=hint)

    def new_cluster_id(self) -> str:
        """Return the id of a new cluster. Raises `IntegrityError` if this node already had a cluster."""
        if error := self.lost_data():
            raise IntegrityError(f"{error}, and no other node has the data either", hint=error.hint)
        return new_cluster_id()

    def check_joining(self, cluster_id: str) -> None:
        """Raise `IntegrityError` if the other nodes have formed another cluster than this node's."""
        if self.cluster_id not in ("", cluster_id):
            raise IntegrityError(
                f"node {self._settings.node_id} belongs to {self._name}, but the other nodes to cluster {cluster_id}",
                hint=f"if they have lost their data, restore their backups with `{restore_command()} --replace`; "
                f"to join their cluster, delete {self.file}",
            )

    def remember(self, cluster_id: str) -> None:
        """Record the cluster, once the data directory has its metadata log."""
        if self.file is not None:
            RememberedCluster(cluster_id).keep(self.file)

    @property
    def _anew(self) -> str:
        otherwise = f"on a node that was installed in another way, delete {self.file}"
        return f"run `{as_root('tidegate server install --new-cluster')}` ({otherwise})"

    def _found_id(self) -> str:
        meta = read_meta(self._settings.data_dir, NodeId(self._settings.node_id))
        return str((meta or {}).get("cluster_id") or "")


class GuardedIdentity:
    """A data directory as `find_cluster` sees it, which joins no other cluster than the known one."""

    def __init__(self, data_dir: DataDir, known: KnownCluster) -> None:
        self._data_dir, self._known = data_dir, known
        self.node_id: NodeId = data_dir.node_id
        self.directory_id: UUID = data_dir.directory_id

    @property
    def cluster_id(self) -> str | None:
        """The cluster's id, or None until the node has joined one."""
        return self._data_dir.cluster_id

    @property
    def founders(self) -> Founders:
        """The nodes and directory ids with which the cluster was created."""
        return self._data_dir.founders

    def found(self, cluster_id: str, founders: Founders, *, is_replacement: bool) -> None:
        """Durably record that the node belongs to this cluster, or raise `IntegrityError`."""
        self._known.check_joining(cluster_id)
        self._data_dir.found(cluster_id, founders, is_replacement=is_replacement)
