"""The real reconciler and the real CA's folder, between model edges and streams in memory, on a simulated clock."""

import shutil
from copy import deepcopy
from dataclasses import dataclass, field, replace

from tests.desired.model_edge import ModelEdge
from tidegate_admin.fleet.accounts.changes import AccountEditor
from tidegate_admin.fleet.desired.folder_records import AccountChange, folder_records
from tidegate_admin.trust.ca import inventory as inventory_module
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_runtime.desired.declarations import DeclaredSettings, DeclaredVersion, id_at
from tidegate_runtime.desired.judgement import Pages
from tidegate_runtime.desired.progress import SiteProgress
from tidegate_runtime.desired.reconciler import Reconciler
from tidegate_runtime.desired.records import decode, encode, page_keys, unstamped
from tidegate_wire.uplink.commands import Status
from tidegate_wire.uplink.status_report import StatusReport

START_MS = 1_800_000_000_000
TICK_MS = 2_000


@dataclass
class Streams:
    """Compacted streams have only the last value of each key."""

    desired: dict = field(default_factory=dict)
    pages: dict = field(default_factory=dict)
    progress: dict = field(default_factory=dict)
    reports: dict = field(default_factory=dict)
    commands: dict = field(default_factory=dict)
    outcomes: list = field(default_factory=list)


class ModelGateway:
    def __init__(self, directory, patch):
        self.now_ms, self.streams, self.edges, self.token_labels = START_MS, Streams(), {}, {}
        self.sent = []
        self.folder = directory / "pki"
        self.folder.mkdir(parents=True)
        self._reported = {}
        patch.setattr(inventory_module, "_now_ms", lambda: self.now_ms)
        patch.setattr(inventory_module, "replace_file", self._write_without_sync)
        self.restart_bridge()

    @staticmethod
    def _write_without_sync(path, content, mode):
        (new := path.with_suffix(".new")).write_bytes(content)
        new.chmod(mode)
        path.rename(path.with_suffix(".old")) if path.exists() else None  # or the next file gets its inode
        new.rename(path)

    def restart_bridge(self):
        """A new bridge has only the streams, in which compaction has left a last will alone."""
        self.reconciler = reconciler = Reconciler(lambda site: self.token_labels.get(site, {}))
        for key, value in self.streams.desired.items():
            reconciler.desired.take(key, value)
        for site, (report, time_ms) in self.streams.reports.items():
            reconciler.reported(site, report, time_ms)
        for outcome in self.streams.outcomes:
            reconciler.take_outcome(outcome)
        reconciler.start_over({site: decode(SiteProgress, value) for site, value in self.streams.progress.items()})

    def back_up(self, directory):
        return shutil.copytree(self.folder, directory), deepcopy(self.streams)

    def restore(self, backup, *, with_later_folder):
        folder, streams = backup
        if not with_later_folder:
            shutil.rmtree(self.folder)
            shutil.copytree(folder, self.folder)
        self.streams, self._reported = deepcopy(streams), {}
        for edge in self.edges.values():
            edge.sessions += 1
        self.restart_bridge()

    # The sites.

    def join(self, name, labels=None, **options):
        self.token_labels[name] = labels or {}
        self.edges[name] = edge = ModelEdge(name, self.now_ms, **options)
        return edge

    def set_online(self, name, *, online):
        edge = self.edges[name]
        edge.online, edge.sessions = online, edge.sessions + 1

    def track(self, name, subject):
        return getattr(self.reconciler.progress.get(name, SiteProgress()), subject)

    def run(self, duration_ms):
        """Let time pass. While nothing happens, the clock moves in growing steps."""
        end_ms, step_ms = self.now_ms + duration_ms, TICK_MS
        while self.now_ms < end_ms:
            is_idle = not self._tick() and all(edge.is_idle or not edge.online for edge in self.edges.values())
            step_ms = 2 * step_ms if is_idle else TICK_MS
            self.now_ms = min(end_ms, self.now_ms + step_ms)

    def _tick(self):
        has_moved = sum(map(self._exchange, self.edges.values()))
        while True:
            output = self.reconciler.step(self.now_ms)
            for site, progress in output.progress.items():
                self._put(self.streams.progress, site, progress and encode(progress))
            for sending in output.sendings:
                self._send(sending)
            has_moved += len(output.progress)
            if not self.reconciler.has_work:
                return has_moved

    def _send(self, sending):
        payloads = sending.payloads
        if isinstance(payloads, Pages):
            keys = page_keys(sending.site, len(payloads), of_change=payloads.of_change)
            payloads = unstamped(payloads.accounts.stamp_ms, [self.streams.pages.get(key) for key in keys])
        commands = [replace(one, time_ms=self.now_ms) for one in sending.commands(payloads)]
        self.streams.commands.setdefault(sending.site, []).extend(commands)
        self.sent += commands

    def _exchange(self, edge):
        outcomes = []
        if edge.online:
            for command in self.streams.commands.pop(edge.name, ()):
                if command.expires_ms > self.now_ms:
                    edge.fetch(command, self.now_ms)
                else:
                    outcomes.append(command.outcome(Status.EXPIRED, self.now_ms))
        last_card = edge.card
        edge.run(self.now_ms)
        if edge.online:
            outcomes, edge.outcomes = outcomes + edge.outcomes, []
        self.streams.outcomes += outcomes
        for outcome in outcomes:
            self.reconciler.take_outcome(outcome)
        key = edge.online, edge.sessions, edge.card
        is_news = self._reported.get(edge.name) != key and (edge.online or self._reported.get(edge.name, key)[0])
        if is_news and edge.card is last_card:  # a report comes after the answer
            will = StatusReport(edge=edge.name, online=False, software=f"tidegate {edge.card.version}")
            self._report(edge.name, edge.report() if edge.online else will)
            self._reported[edge.name] = key
        elif not edge.online and self.streams.reports.get(edge.name, (will_of(edge),))[0].online:
            self._report(edge.name, will_of(edge))
        return bool(outcomes) or is_news

    def _report(self, site, report):
        self.streams.reports[site] = report, self.now_ms
        self.reconciler.reported(site, report, self.now_ms)

    # The operator. Like the commands, each method first learns the sites that have joined.

    def inventory(self):
        self.now_ms += 1
        inventory = Inventory(self.folder)
        for site in sorted(self.edges.keys() - inventory.sites().keys()):
            inventory.change_labels({site: self.token_labels[site]})
            (self.folder / "sites" / site).mkdir(parents=True)
            (self.folder / "sites" / site / "adopted").touch()
        return inventory

    def publish(self, changes=None, *, everything=False):
        inventory = self.inventory()
        compare = inventory.sites_with_accounts() if everything else ()
        records = folder_records(inventory, self.reconciler.desired, self.now_ms, changes, compare)
        for key, value in records.pages.items():
            self._put(self.streams.pages, key, value)
        self._write(records.desired)

    def declare(self, declaration):
        self.publish()
        self._write(declaration.records())
        self._write(dict.fromkeys(self.reconciler.desired.superseded_keys(declaration)))
        self.inventory().save_declaration(declaration)
        return declaration

    def apply(self, scope, layers, waves=None):
        tracks = [one.settings for one in self.reconciler.progress.values() if one.settings]
        versions = [one.version for track in tracks for one in (track.given, track.offered, track.found) if one]
        versions += [report.settings_version for report, _ in self.streams.reports.values()]
        revision = 1 + max([self.reconciler.desired.revision, *versions])
        return self.declare(
            DeclaredSettings(id=id_at(self.now_ms), scope=scope, revision=revision, layers=tuple(layers), waves=waves)
        )

    def upgrade(self, scope, version, waves=None, **fields):
        running = frozenset(report.software.rpartition(" ")[2] for report, _ in self.streams.reports.values())
        return self.declare(
            DeclaredVersion(
                id=id_at(self.now_ms), scope=scope, version=version, waves=waves, replaces=running, **fields
            )
        )

    def label(self, site, labels):
        self.inventory().change_labels({site: labels})
        self.publish()

    def change_accounts(self, edit):
        edit(editor := AccountEditor(self.inventory()))
        saved = editor.save(id_at(self.now_ms), digest_at=lambda site: (self._aim(site) or ("",))[0])
        self.publish({site: AccountChange(saved.digests[site], some) for site, some in saved.accounts.items()})

    def overwrite_accounts(self):
        self.publish(dict.fromkeys(self.inventory().sites_with_accounts(), AccountChange(overwrites=True)))

    def _aim(self, site):
        return (track := self.track(site, "accounts")) and track.aim

    def _write(self, records):
        for key, value in records.items():
            self._put(self.streams.desired, key, value)
            site = self.reconciler.desired.take(key, value)
            self.reconciler.look_at(site and [site])

    @staticmethod
    def _put(stream, key, value):
        stream.pop(key, None)
        stream |= {} if value is None else {key: value}


def will_of(edge):
    return StatusReport(edge=edge.name, online=False, software=f"tidegate {edge.card.version}")
