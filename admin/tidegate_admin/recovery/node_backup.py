"""Backs up and restores this machine's core node. Without a data directory, it reads the node's settings file."""

import os
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from tidegate_admin.recovery.later_metadata import hand_over, newest_image
from tidegate_admin.recovery.next_offset import choose_next_offset, describe, remember
from tidegate_admin.settings.loading import read_toml
from tidegate_admin.trust.contexts.store import ContextFile
from tidegate_core.cluster import backup
from tidegate_core.log.leaps import is_plausible
from tidegate_wire.errors import ConfigError, IntegrityError

_USUAL_AGE_DAYS_MAX: Final = 60
_BUILT_IN_ONLY: Final = "backup and restore are for the built-in core only"


def back_up_node(folder: Path, data_dir: Path | None, config: Path) -> backup.NodeCopy:
    """Copy the node's data into the backup folder."""
    return backup.back_up(_find_node(data_dir, config)[0], folder)


class Backup:
    """A backup folder, which holds one copy per node. `others` are all other backups, if they are known."""

    def __init__(self, folder: Path, others: Sequence[Path] | None = None) -> None:
        self.offset_lines: list[str] = []
        """After `restore_node`, these lines say where readers of offset ranges continue."""
        self._others = others
        self._folder = folder
        self._copies = backup.read_copies(folder)
        self.description, self._is_complete = backup.describe(self._copies)

    def check(self) -> None:
        """Raise IntegrityError if a copy is damaged, or a partition is missing from every copy."""
        for copy in self._copies:
            backup.check(self._folder, copy)
        if not self._is_complete:
            hint = "put the copies of all nodes into that folder"
            raise IntegrityError(f"{self._folder} lacks whole partitions", hint=hint)

    def outlook(self) -> list[str]:
        """Return what happens when the restored nodes start."""
        lines = [
            "the sites then send the missing events again, as far as they still have them",
            "`tidegate status` shows the progress, and which events stay missing",
            "records from other producers are not recovered; offsets jump ahead, so that none is used twice",
        ]
        warning = self.clock_warning()
        return [*lines, *self.offset_lines, *([f"warning: {warning}"] if warning else [])]

    def clock_warning(self) -> str:
        """Return a warning if this machine's clock is before the backup or long after it, or else an empty string."""
        newest = max(self._copies, key=lambda copy: copy.time_ms)
        if is_plausible(now_ms := time.time_ns() // 1_000_000, newest.time_ms):
            days = (now_ms - newest.time_ms) // 86_400_000
            text = f"the backup is {days:,} days old by this machine's clock; if it is not, set the clock"
            return text if days > _USUAL_AGE_DAYS_MAX else ""
        return (
            f"this machine's clock does not fit the backup's time, {newest.moment}; set the clock before "
            "the core starts, because new offsets are derived from it, and could be lower than those of an earlier "
            "restore"
        )

    def restore_node(
        self,
        node_id: int | None,
        data_dir: Path | None,
        config: Path,
        *,
        replace: bool,
        newer: Sequence[Path] | None = (),
    ) -> tuple[int, Path]:
        """Restore a node, and return its id and data directory. With `replace`, existing data is moved aside.

        The node keeps the newest users, ACLs and streams that the existing data, this machine's copy, or one of the
        `newer` copies of the node has. With None it does not, because it gets them from a cluster that still runs.
        """
        directory, settings = _find_node(data_dir, config)
        known_ids = (node_id, settings.get("node_id"), backup.node_of(directory))
        node = next((one for one in known_ids if one is not None), None)
        fitting = [copy for copy in self._copies if node is None or str(node) == str(copy.node_id)]  # "1" is 1
        if len(fitting) != 1:
            what = "can't tell which node to restore:" if fitting else f"there is no copy of node {node}:"
            names = ", ".join(copy.name for copy in self._copies)
            raise ConfigError(f"{what} {self._folder} has {names}", hint="give --node-id")
        copy, etcs = fitting[0], [config.parent, ContextFile.of_machine().path.parent]
        later = newest_image(copy.cluster_id, copy.node_id, directory, etcs, newer or ())
        etc, now_ms = config.parent, time.time_ns() // 1_000_000
        chosen = choose_next_offset(self._folder, copy, others=self._others, data_dir=directory, etc=etc, now_ms=now_ms)
        backup.restore(self._folder, copy, directory, replace=replace, plan=chosen.plan)
        if os.path.exists(config):  # noqa: PTH110 # `Path.exists` raises if access is denied
            remember(chosen, etc, copy.cluster_id)
        counts = Counter(name.rpartition("-")[0] for name in copy.placement)
        counts |= Counter({one.name: one.partition_count for one in (later.topics.values() if later else ())})
        self.offset_lines = describe(chosen, counts)
        if later is not None and newer is not None:
            hand_over(later, directory)
        return fitting[0].node_id, directory


def _find_node(data_dir: Path | None, config: Path) -> tuple[Path, Mapping[str, object]]:
    """Return the data directory, and the node's settings if they had to be read to find it."""
    settings: Mapping[str, object] = {}
    if data_dir is None:
        settings = read_toml(config).values if config.exists() else {}
        if not isinstance(configured := settings.get("data_dir"), str):
            raise ConfigError(
                f"{config} does not exist, or does not set data_dir",
                hint=f"give the core's --config or --data-dir; {_BUILT_IN_ONLY}",
            )
        data_dir = Path(configured)
    # A restore would move a log directory of Apache Kafka aside.
    if os.path.exists(data_dir / "meta.properties"):  # noqa: PTH110 # `Path.exists` raises if access is denied
        raise ConfigError(f"{data_dir} is a log directory of Apache Kafka", hint=_BUILT_IN_ONLY)
    return data_dir, settings
