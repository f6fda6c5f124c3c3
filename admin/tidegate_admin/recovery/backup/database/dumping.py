"""Dumps the sinks' local databases into a new backup. A database that can't be dumped does not stop the backup."""

import hashlib
import os
import shutil
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.killed import ProgramKilledError
from tidegate_admin.recovery.backup.database.dumps import ARCHIVE_NAME, FOLDER_PREFIX, ROLES_NAME, Dump, Record
from tidegate_admin.recovery.backup.database.extensions import database_settings, preloaded_libraries
from tidegate_admin.recovery.backup.database.programs import Client
from tidegate_admin.recovery.backup.database.targets import Target, count_rows, has_events, identity_of, tables_of
from tidegate_admin.recovery.backup.last import Coverage
from tidegate_admin.units import size
from tidegate_runtime.disks.room import room_bytes
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError

_CHUNK_BYTES: Final = 1024**2
_ATTEMPTS: Final = 3
"""pg_dump fails if the sink drops or renames a partition between its snapshot and its locks."""


def dump_databases(layout: ServerLayout, sinks: Sequence[str], backup: Path, limit_bytes: int) -> dict[str, Coverage]:
    """Write a dump of each of these sinks' local databases, as far as they fit into the limit together."""
    coverage: dict[str, Coverage] = {}
    databases: defaultdict[tuple[str, str], list[Target]] = defaultdict(list)
    for sink in sinks:
        try:
            target = Target.of(layout, sink)
        except ConfigError as error:
            coverage[sink] = Coverage(str(error), error.hint, is_failure=True)
            continue
        if target.is_local and (target := target.past_pooler()).is_local:
            databases[target.parameters["port"], target.name].append(target)
        else:
            place = target.parameters.get("service", target.host)
            coverage[sink] = Coverage(f"{target.name} at {place} is on another machine", "back it up there")
    for number, targets in enumerate(databases.values(), 1):
        path, outcome = backup / f"{FOLDER_PREFIX}{number}", Coverage()
        try:
            limit_bytes -= _dump(targets, path, limit_bytes).record.size_bytes
        except (TidegateError, OSError) as error:
            shutil.rmtree(path, ignore_errors=True)
            remedy = getattr(error, "hint", "") or "correct that, and make a new backup"
            outcome = Coverage(f"the dump of {targets[0].name} failed: {error}", remedy, is_failure=True)
        coverage |= {one.sink: outcome for one in targets}
    return coverage


def _dump(targets: Sequence[Target], path: Path, limit_bytes: int) -> Dump:
    target, time_ms = targets[0], time.time_ns() // 1_000_000
    client = target.connect().on(target.name)
    if not tables_of(client, targets):  # such as while it is being restored; this must not become the newest dump
        hint = "start the sink, or restore the database as in `tidegate manual operate/recover`"
        raise RefusedError(f"it has no table {target.table}", hint=hint)
    identity = identity_of(client, targets)
    path.mkdir(mode=0o700)
    options = ["--roles-only", "--no-comments", "--quote-all-identifiers", f"--database={target.name}"]
    options += [] if client.is_superuser else ["--no-role-passwords"]
    roles = client.run("pg_dumpall", *options, *client.login)
    replace_file(path / ROLES_NAME, roles, mode=0o600)
    sha256 = _write_archive_patiently(client, path / ARCHIVE_NAME, limit_bytes)
    record = Record(
        name=target.name,
        port=int(target.parameters["port"]),
        is_pooled=any(one.is_pooled for one in targets),
        sinks=[one.sink for one in targets],
        time_ms=time_ms,
        major_version=client.major_version,
        extensions=dict(client.rows("SELECT extname, extversion FROM pg_extension")),
        preloaded=preloaded_libraries(client),
        database_settings=database_settings(client),
        identity=identity,
        has_events=has_events(client, targets),
        tables=count_rows(client, targets),  # after the dump, so that a deletion just before it is noticed
        database_bytes=client.rows("SELECT pg_database_size(current_database())")[0][0],
        size_bytes=(path / ARCHIVE_NAME).stat().st_size + len(roles),
        sha256s={ARCHIVE_NAME: sha256, ROLES_NAME: hashlib.sha256(roles).hexdigest()},
    )
    (dump := Dump(path, record)).complete()
    return dump


def _write_archive_patiently(client: Client, file: Path, limit_bytes: int) -> str:
    for _ in range(_ATTEMPTS - 1):
        with suppress(RefusedError, ProgramKilledError):
            return _write_archive(client, file, limit_bytes)
    return _write_archive(client, file, limit_bytes)


def _write_archive(client: Client, file: Path, limit_bytes: int) -> str:
    """Return the checksum. The size is not known in advance, so pg_dump writes through this process."""
    digest, options = hashlib.sha256(), ("--format=custom", "--compress=1", "--lock-wait-timeout=300000")
    with (
        open(file, "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as archive,
        client.started("pg_dump", *options, *client.login) as output,
    ):
        while chunk := output.read(_CHUNK_BYTES):
            limit_bytes = min(limit_bytes, archive.tell() + max(0, room_bytes(file.parent)))
            if archive.tell() + len(chunk) > limit_bytes:
                raise ConfigError(
                    f"it needs more than the {size(max(0, limit_bytes))} that the backups' disk can spare",
                    hint="use a larger disk, or lower --keep if that is above 1",
                )
            archive.write(chunk)
            digest.update(chunk)
        archive.flush()
        os.fsync(archive.fileno())
    return digest.hexdigest()
