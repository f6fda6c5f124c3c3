"""Runs the broker without sockets, with a host that stores its state in the edge's own tables.

The test triggers each commit.
"""

import sqlite3
import weakref

from tests.broker.bench import Bench
from tidegate_broker.storage.clock import Boot
from tidegate_broker.storage.host import MemoryHost
from tidegate_edge.devices.broker_tables import encode_note, fold, read_tables


class Disk(MemoryHost):
    """Topics below `local/` are no events."""

    is_durable = True

    def __init__(self):
        self.database = sqlite3.connect(":memory:", check_same_thread=False)
        weakref.finalize(self, self.database.close)
        self.notes, self.events, self.losses = [], [], []

    def is_event(self, topic):
        return not topic.startswith("local/")

    def tables(self):
        fold(self.database, self.notes)
        self.notes = []
        return read_tables(self.database)

    def row_count(self):
        return sum(len(rows) for table, rows in self.tables().items() if table != "clock")


class DurableBench(Bench):
    def __init__(self, limits=None, disk=None, now_s=1000.0, boot=None):
        self.disk = disk or Disk()
        super().__init__(limits, host=self.disk)
        self.now_s = now_s
        self.appended = self.disk.events
        self.server.restore(self.disk.tables(), boot or Boot("first", round(1000 * now_s), 0), now_s)

    def restart(self, after_s=1.0, boot=None):
        """As kill -9 does: only what was committed is left."""
        self.__init__(self.server.limits, self.disk, self.now_s + after_s, boot)

    def keep(self):
        page = self.server.journal.take()
        self.disk.notes.append(encode_note(list(page.changes.items())))
        self.disk.losses += page.losses
        self.server.kept(page.number, self.now_s)
        self.server.flush()

    def settle(self):
        if self.server.journal.is_awaited:
            self.keep()

    def finish(self, group):
        self.disk.notes.append(encode_note(group.receipts))
        super().finish(group)

    def commit(self):
        self.keep()
        if self.disk.has_room:
            self.append_all()

    @property
    def stored(self):
        return [message.payload for message in self.appended]
