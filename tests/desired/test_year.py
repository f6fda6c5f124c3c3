"""A year in which sites join, get other labels, new SD cards and restores, and lose their links, while an operator
declares good and bad things, bridges restart and the server is restored. Each reachable site ends as it was declared.

What is desired is worked out here from the operator's commands alone, without the code under test.
"""

import os
import random
from collections import Counter
from contextlib import suppress

import pytest

from tests.desired.model_edge import BAD_SETTING, BAD_SUFFIX, Card
from tests.desired.model_gateway import START_MS, ModelGateway
from tidegate_admin.fleet.accounts.changes import Target
from tidegate_runtime.desired.declarations import Layer, Waves
from tidegate_runtime.desired.progress import State
from tidegate_runtime.desired.scope import EVERY_SITE, Match, Scope
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.device_accounts import Account

HOUR_MS, DAY_MS = 3_600_000, 86_400_000
LINKS, RINGS = ("lte", "fibre"), ("canary", "stable")
SITES_MAX = 25
SEEDS = range(*map(int, os.environ.get("TIDEGATE_FLEET_SEEDS", "0-3").split("-")))


class Year:
    def __init__(self, seed, directory, patch):
        self.chance, self.directory = random.Random(seed), directory
        self.gateway = ModelGateway(directory, patch)
        self.labels, self.card_backups, self.done = {}, {}, Counter()
        self.files, self.versions = [], []
        """What the operator has declared, as a selection and a number or a version."""
        self.own_accounts, self.meter_links = {}, set()
        self.unseen = set()
        self.number, self.server_backup = 0, None

    # What is desired.

    def selects(self, selection, site):
        return selection in ("all", site) or selection in self.labels[site].values()

    def latest(self, declared, site):
        return next((value for selection, value in reversed(declared) if self.selects(selection, site)), None)

    def desired(self, site):
        number, link = self.latest(self.files, site), self.labels[site]["link"]
        settings = {"number": number} | ({"metered": True} if link == "lte" else {})
        accounts = self.own_accounts.get(site, set()) | ({"meter"} if link in self.meter_links else set())
        return settings, accounts, self.latest(self.versions, site)

    def check(self, when):
        self.gateway.run(DAY_MS)
        self.end_stops()
        self.settle_doubts()
        for site, edge in self.gateway.edges.items():
            has = edge.card.document.settings, set(edge.card.accounts), edge.card.version
            progress = self.gateway.reconciler.progress.get(site)
            if edge.online:
                assert has == self.desired(site), f"{when}: {site} has {edge.card}, and {progress}"
                assert not list(progress.differences()), f"{when}: {site} has {progress}"
        sent = len(self.gateway.sent)
        self.gateway.run(DAY_MS)
        assert len(self.gateway.sent) == sent, f"{when}: a fleet in its desired state gets no commands"

    def end_stops(self):
        """A site that goes offline in a trial stops its rollout. When it returns, the rollout goes on by itself."""
        sites = self.gateway.reconciler.progress.items()
        overdue = [name for name, one in sites for _, track in one.differences() if track.state is State.OVERDUE]
        for site in overdue:
            self.done["stops"] += 1
            self.gateway.set_online(site, online=True)
            self.gateway.run(DAY_MS)

    def settle_doubts(self):
        """A site that a restored server has not seen since may be newer, for all it knows. The operator decides."""
        for site in [site for site in sorted(self.unseen) if self.gateway.edges[site].online]:
            self.unseen.remove(site)
            for subject, declare in (("settings", self.apply), ("version", self.upgrade)):
                if self.gateway.track(site, subject).state is State.NEWER:
                    self.done["doubts"] += 1
                    declare(site, Scope(frozenset([site])))
                    self.gateway.run(HOUR_MS)

    # What happens.

    def some_site(self):
        return self.chance.choice(sorted(self.labels))

    def selection(self):
        selection = self.chance.choice(["all", *RINGS, self.some_site()])
        if selection in RINGS:
            return selection, Scope(matches=(Match(labels={"ring": frozenset([selection])}),))
        return selection, EVERY_SITE if selection == "all" else Scope(frozenset([selection]))

    def join(self):
        if len(self.labels) < SITES_MAX:
            site = f"site-{len(self.labels):02}"
            self.labels[site] = {"link": self.chance.choice(LINKS), "ring": self.chance.choice(RINGS)}
            self.gateway.join(site, dict(self.labels[site]))

    def relabel(self):
        key, values = self.chance.choice([("link", LINKS), ("ring", RINGS)])
        self.labels[site := self.some_site()][key] = self.chance.choice(values)
        self.gateway.label(site, {key: self.labels[site][key]})

    def replace_card(self):
        self.gateway.edges[self.some_site()].restart(self.gateway.now_ms, Card())

    def back_up_edge(self):
        if not (edge := self.gateway.edges[self.some_site()]).card.upgrade.is_running:
            self.card_backups[edge.name] = edge.card

    def restore_edge(self):
        if self.card_backups:
            site = self.chance.choice(sorted(self.card_backups))
            edge, old = self.gateway.edges[site], self.card_backups[site]
            # A backup holds the edge's data, and not its software.
            edge.restart(self.gateway.now_ms, Card(**vars(old) | {"version": edge.card.version}))

    def disconnect(self):
        self.gateway.set_online(self.some_site(), online=False)

    def reconnect(self):
        if offline := [site for site, edge in self.gateway.edges.items() if not edge.online]:
            self.gateway.set_online(self.chance.choice(offline), online=True)

    def restart_bridge(self):
        self.gateway.restart_bridge()

    def apply(self, selection=None, scope=None):
        selection, scope = (selection, scope) if selection else self.selection()
        self.number += 1
        layers = (
            Layer({"number": self.number}),
            Layer({"metered": True}, match=Match(labels={"link": frozenset(["lte"])})),
        )
        self.gateway.apply(scope, layers, self.chance.choice([None, Waves(3, 600)]))
        self.files.append((selection, self.number))

    def upgrade(self, selection=None, scope=None):
        selection, scope = (selection, scope) if selection else self.selection()
        self.number += 1
        self.gateway.upgrade(scope, version := f"{self.number}.1", Waves(self.chance.randint(1, 5), 3_600))
        self.versions.append((selection, version))

    def make_a_mistake(self):
        """It reaches one wave, each of its sites once, however long the operator takes to correct it."""
        self.check("before a mistake")
        gateway, is_version, waves = self.gateway, self.chance.random() < 0.5, Waves(self.chance.randint(1, 3), 3_600)
        before = {site: len(edge.trials) for site, edge in gateway.edges.items()}
        if is_version:
            gateway.upgrade(EVERY_SITE, f"{self.number + 1}{BAD_SUFFIX}", waves)
        else:
            gateway.apply(EVERY_SITE, [Layer({BAD_SETTING: self.number})], waves)
        for _ in range(3):
            gateway.run(self.chance.choice([10_000, 70_000, 20 * DAY_MS]))
            self.chance.choice([self.restart_bridge, self.reconnect])()
        gateway.run(HOUR_MS)
        tried = [
            site
            for site, edge in gateway.edges.items()
            for one in edge.trials[before[site] :]
            if BAD_SETTING in getattr(one, "settings", ()) or str(one.version).endswith(BAD_SUFFIX)
        ]
        assert len(tried) == len(set(tried)) <= waves.at_once, tried
        (self.upgrade if is_version else self.apply)("all", EVERY_SITE)

    def add_account(self):
        self.number += 1
        site, name = self.some_site(), f"pump-{self.number}"
        self.gateway.change_accounts(
            lambda editor: editor.add(Target(f"{site}/{name}"), Account(), has_certificate=True)
        )
        self.own_accounts.setdefault(site, set()).add(name)

    def remove_account(self):
        if names := self.own_accounts.get(site := self.some_site()):
            names.remove(name := self.chance.choice(sorted(names)))
            self.gateway.change_accounts(lambda editor: editor.remove(Target(f"{site}/{name}")))

    def share_account(self):
        link = self.chance.choice(LINKS)
        target = Target("meter", [f"link={link}"])
        with suppress(ConfigError):  # no site has this label
            if link in self.meter_links:
                self.gateway.change_accounts(lambda editor: editor.remove(target))
            else:
                self.gateway.change_accounts(lambda editor: editor.add(target, Account(), has_certificate=True))
            self.meter_links ^= {link}

    def back_up_server(self):
        self.server_backup = self.gateway.back_up(self.directory / f"backup-{self.done.total()}")

    def restore_server(self):
        """The changes since the backup were kept with it, so nobody has to do anything."""
        self.check("before a restore")
        cards = {site: edge.card for site, edge in self.gateway.edges.items() if edge.online}
        self.gateway.restore(self.server_backup, with_later_folder=True)
        self.unseen |= self.labels.keys() - cards.keys()
        self.gateway.publish(everything=True)
        self.gateway.run(HOUR_MS)
        assert {site: self.gateway.edges[site].card for site in cards} == cards

    def play(self):
        for _ in range(6):
            self.join()
        self.apply("all", EVERY_SITE)
        self.upgrade("all", EVERY_SITE)
        self.back_up_server()
        weights = {
            **dict.fromkeys((self.relabel, self.disconnect, self.add_account, self.reconnect), 10),
            **dict.fromkeys((self.join, self.replace_card, self.apply, self.remove_account, self.restart_bridge), 6),
            **dict.fromkeys((self.upgrade, self.back_up_edge, self.restore_edge, self.share_account), 4),
            self.back_up_server: 2,
            self.restore_server: 1,
            self.make_a_mistake: 0.5,
        }
        while self.gateway.now_ms < START_MS + 365 * DAY_MS:
            (event,) = self.chance.choices(list(weights), list(weights.values()))
            self.done[event.__name__] += 1
            event()
            # Most events come while the one before them is still being worked on.
            self.gateway.run(self.chance.choice([2_000, 6_000, 40_000, 100_000, HOUR_MS, 6 * DAY_MS]))
            if self.chance.random() < 0.05:
                self.check(f"after {self.done.total()} events")
        self.restore_server()  # it is rare, so a year may have had none
        for site in self.labels:
            self.gateway.set_online(site, online=True)
        self.check("at the end")


@pytest.mark.parametrize("seed", SEEDS)
def test_every_reachable_site_ends_in_its_desired_state(seed, tmp_path, monkeypatch, record_property):
    year = Year(seed, tmp_path, monkeypatch)
    year.play()
    record_property("events", dict(year.done))
    assert min(year.done[name] for name in ("join", "relabel", "replace_card", "restore_edge", "disconnect")) > 0
