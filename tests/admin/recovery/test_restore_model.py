"""Runs random histories of changes, backups, outages, rollbacks and restores, and checks what each restore keeps.

The model stands in for the disks and the commands. The product numbers the revisions, ranks the backups, recognises
the rollbacks, and chooses and combines the change sets.
"""

import copy
import random
from collections import Counter
from dataclasses import dataclass, field, replace
from pathlib import Path

from tests.admin.recovery.server_states import change_set
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.change_sets import Machine, Stored, choose, choose_lost
from tidegate_admin.recovery.backup.combining import combine
from tidegate_admin.recovery.backup.folder import Manifest
from tidegate_admin.recovery.backup.last import KeptChanges, LastBackup
from tidegate_admin.recovery.backup.revisions import LostRevision, newest_lost, without_lost

LAYOUT = ServerLayout(Path("/"))
MANIFEST = Manifest(host="h", time_ms=0, software="", root="/", services=(), has_ca_key=True, files_sha256="")


@dataclass
class Server:
    changes: tuple = ()
    """Every change that has led to its files. Each one removes an account, and adds another."""
    record: KeptChanges = field(default_factory=KeptChanges)
    last: LastBackup = field(default_factory=LastBackup)

    def files(self, revision, time_ms):
        account = {f"pki/accounts/{len(self.changes)}": " ".join(self.changes)}
        return change_set(account, revision=revision, time_ms=time_ms)


def changes_in(combined):
    (account,) = combined.entries  # a second one would be an account that was removed
    return tuple(account.content.decode().split())


def includes(changes, earlier):
    return changes[: len(earlier)] == earlier


class World:
    def __init__(self, rng):
        self.rng, self.now_ms, self.is_online, self.seen = rng, 10**12, True, Counter()
        self.server, self.snapshots, self.was_rolled_back = Server(), [], False
        self.backups, self.later = [], {}
        self.promised = ()
        """The changes that reached the backups' disk without a warning."""
        self.back_up()

    def check_for_rollback(self):
        record, own = self.server.record, int(self.server.last.path or 0)
        newest = max((files.revision for index, files in self.later.items() if index >= own), default=0)
        record.forgotten = newest_lost(record.forgotten, newest, "/backups", record.issued)

    def after_command(self):
        record = self.server.record
        record.changed("", max(self.now_ms, self.server.last.time_ms + 1))
        if self.is_online:
            self.check_for_rollback()
            if not record.forgotten:
                assert includes(self.server.changes, self.promised), "a rollback went unnoticed"
                self.later[int(self.server.last.path)] = self.server.files(record.order, self.now_ms)
                self.promised = self.server.changes

    def change(self):
        self.server.changes += (f"{self.rng.getrandbits(32):x}",)
        self.after_command()

    def back_up(self):
        self.is_online = True
        self.check_for_rollback()
        lost, previous = self.server.record.forgotten, self.backups[-1][0].order if self.backups else 0
        manifest = replace(MANIFEST, time_ms=self.now_ms, previous_order=previous)
        manifest = replace(manifest, forgotten_order=lost.revision, forgotten_folder=lost.folder) if lost else manifest
        self.server.last = LastBackup(path=str(len(self.backups)), time_ms=self.now_ms)
        self.backups.append((manifest, self.server.files(manifest.files_order, self.now_ms)))
        self.after_command()

    def toggle_disk(self):
        self.is_online = not self.is_online

    def set_clock_back(self):
        self.now_ms -= self.rng.randrange(10**7)

    def take_snapshot(self):
        self.snapshots.append(copy.deepcopy(self.server))

    def roll_back(self):
        if self.snapshots:
            self.server, self.was_rolled_back = copy.deepcopy(self.rng.choice(self.snapshots)), True

    def recover(self):
        self.is_online = True
        self.check_for_rollback()
        if lost := self.server.record.forgotten:
            own, later = self.server.files(0, self.now_ms), {files.revision: files for files in self.later.values()}
            self.server.changes = changes_in(
                combine(LAYOUT, own, choose_lost(own, lost, later, later.get), Path.exists)
            )
            assert self.server.changes == self.promised
            self.server.record = KeptChanges(issued=without_lost(self.server.record.issued, lost))
            self.seen["recovered"] += 1
            self.after_command()

    def restore(self):
        index, is_in_place = self.rng.randrange(len(self.backups)), self.rng.random() < 0.7
        (manifest, base), server = self.backups[index], self.server if is_in_place else Server()
        of_backups = {files.revision: files for _, files in self.backups}
        later = {files.revision: files for files in self.later.values()}
        machine = Machine(server.last, server.record, lambda revision: server.files(revision, self.now_ms))
        lost = LostRevision(manifest.forgotten_order, "/backups") if manifest.forgotten_order else None
        choice = choose(base, lost, Stored(of_backups, later, (of_backups | later).get), machine)
        combined = combine(LAYOUT, base, choice, Path.exists)

        changes = changes_in(combined)
        assert includes(changes, self.promised), "the restore has undone a change"
        if is_in_place and changes != server.changes:
            assert self.was_rolled_back, "the restore has dropped changes that only the machine had"
            assert combined.undoes_rollback, "the operator was not warned"
        self.seen["undid a rollback" if combined.undoes_rollback else (is_in_place, changes == self.promised)] += 1

        record = KeptChanges(issued=[combined.highest_revision], forgotten=combined.still_lost)
        self.server = Server(changes, record, LastBackup(path=str(index), time_ms=manifest.time_ms))
        self.snapshots, self.was_rolled_back, self.is_online = [], False, True
        self.after_command()
        assert not self.server.record.forgotten, "the restored server takes itself for rolled back"


STEPS = {"change": 6, "back_up": 2, "toggle_disk": 2, "take_snapshot": 3, "roll_back": 2, "recover": 1, "restore": 2}


def run_histories(steps):
    seen = Counter()
    for seed in range(40):
        world = World(rng := random.Random(seed))
        for step in rng.choices([*steps], [*steps.values()], k=40):
            world.now_ms += rng.randrange(1_000, 100_000)
            print(seed, step)  # noqa: T201 # pytest shows the history of a failure
            getattr(world, step)()
        seen += world.seen
    return seen


def test_no_restore_undoes_a_change_that_has_reached_the_backups():
    assert run_histories(STEPS).keys() == {"recovered", "undid a rollback", (True, True), (True, False), (False, True)}


def test_a_clock_that_is_set_back_loses_no_change():
    assert run_histories(STEPS | {"roll_back": 0, "set_clock_back": 3}).keys() >= {(True, False), (False, True)}
