"""Invents what happens to a chain of shops, with no code of the service. Times are true, and in ms."""

from bisect import bisect_left
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import count
from math import inf
from typing import NamedTuple

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
START = 1_790_000_000_000
COLD, WARM = (-22, -21, -20), (-17, -15.5, -15, -14, -12, -9, -4)
UNUSABLE = {
    "null": '"celsius": null',
    "nan": '"celsius": NaN',
    "unavailable": '"celsius": "unavailable"',
    "text": '"celsius": "ERR"',
    "bad quality": '"celsius": -20, "quality": "Bad"',
    "out of range": '"celsius": -127',
}
CLOCK_ERRORS = (-3650 * DAY, -3 * DAY, -2 * HOUR, -7 * MINUTE, 7 * MINUTE, 2 * HOUR, 400 * DAY)
TROUBLES = {
    "plain": (*UNUSABLE, "no field", "silence", "retired while silent", "retired while failed"),
    "with a clock": ("null", "no field", "silence", "device clock", "device clock", "buffer", "buffer"),
    "only changes": ("null", "unavailable", "silence"),
}
SITE_TROUBLES = ("uplink outage", "power cut", "site clock")
LAYOUTS = ("own topics", "own topics", "client ids", "ids in the payload")
EDITS = ("limit", "for", "silent_for", "exclude", "removal", "labels")


class Period(NamedTuple):
    start: int
    end: int
    kind: str = ""
    error: int = 0


class Message(NamedTuple):
    received: int
    measured: int
    reading: float | str | dict
    """A temperature, a key of `UNUSABLE`, "no field", "unchanged", "will" or "deletion". Equipment has its payload."""
    clock_error: int = 0
    headers: dict | None = None


class Tick(NamedTuple):
    """A moment at which the service runs, and gets the sites' progress."""

    time: int
    rules: dict
    labels: dict
    restarts: bool
    saves: bool


@dataclass
class Shop:
    name: str
    interval: int
    outages: list = field(default_factory=list)
    wrong_clocks: list = field(default_factory=list)
    sensors: list = field(default_factory=list, repr=False)
    heard: list = field(default_factory=list)
    """The times of the messages that reach the service in their order."""

    def forwarded(self, time):
        """Return when the core learns of this moment."""
        return outage.end if (outage := during(self.outages, time)) else time


@dataclass(eq=False)
class Sensor:
    shop: Shop
    topic: str
    kind: str
    device: str = ""
    """What tells it from the others on its topic: its client id, or with `has_id`, the id in its payloads."""
    has_id: bool = False
    is_late: bool = False
    """Whether its partition is read last, so that its events follow all others of their tick."""
    died: float = inf
    messages: list = field(default_factory=list)
    buffers: list = field(default_factory=list)
    retirements: list = field(default_factory=list)

    @property
    def name(self):
        return f"{self.topic} {self.device}".strip()


def during(periods, time):
    """Return that one of the sorted periods which contains a time."""
    index = bisect_left(periods, (time + 1,))
    return periods[index - 1] if index and time < periods[index - 1].end else None


class World:
    """`calm` is the longest pause between two troubles of the same thing. Troubles of different things overlap."""

    def __init__(self, chance, intervals, days, calm):
        self.chance, self.end, self.calm = chance, START + days * DAY, calm
        self.forget_after = min(30, days // 4) * DAY
        self.counts, self._decks = Counter(), defaultdict(list)
        self.shops = [self.new_shop(f"shop-{number}", interval) for number, interval in enumerate(intervals)]
        self.ticks = list(self._ticks())
        self.sensors, self.devices, self.completed = [], [], inf
        """The sensors of the shops. depot.py adds its devices, and when their incomplete rules are completed."""
        for place, shop in enumerate(self.shops):
            self._add_freezers(shop, [one for one in enumerate(TROUBLES) if one[0] != place % 3])
        self.mutes = {shop.name: list(self._mutes()) for shop in self.shops}
        self.refusals = {
            "often down": list(self.periods(("down", "timeout"), 4 * DAY)),
            "full mailbox": list(self.periods(("refused",), 2 * DAY)),
        }

    def add(self, sensor):
        self.sensors.append(sensor)
        sensor.shop.sensors.append(sensor)
        self.counts["events"] += len(sensor.messages)
        heard = [one.received for one in sensor.messages if one.reading != "deletion" and not sensor.is_late]
        sensor.shop.heard = sorted(sensor.shop.heard + heard)

    def _add_freezers(self, shop, kinds):
        self.counts[layout := self.draw(LAYOUTS)] += 1
        for number, kind in kinds:
            freezer = Sensor(shop, f"freezers/{number}", kind, has_id=layout == "ids in the payload")
            if layout != "own topics":
                freezer.topic, freezer.device = f"freezers/{kinds[0][0]}", f"probe-{number}"
            self.add(self._freezer(freezer))

    def draw(self, kinds):
        """Draw as from a deck of cards, so that a short run has every kind too."""
        deck = self._decks[kinds]
        deck += [] if deck else self.chance.sample(kinds, len(kinds))
        return deck.pop()

    def periods(self, kinds, longest, apart=8 * HOUR):
        """The first and the last day are calm."""
        end = START + DAY
        while True:
            start = end + self.chance.randrange(apart, self.calm)
            end = start + self.chance.randrange(MINUTE, self.draw((longest // 10, longest, longest)))
            if end > self.end - DAY:
                return
            yield Period(start, end, self.draw(kinds), self.chance.choice(CLOCK_ERRORS))

    def new_shop(self, name, interval):
        shop = Shop(name, interval)
        for period in self.periods(SITE_TROUBLES, 16 * HOUR):
            (shop.wrong_clocks if period.kind == "site clock" else shop.outages).append(period)
            self.counts[period.kind] += 1
        return shop

    def _mutes(self):
        """The kind of a mute is its sensor. It ends just before a tick, so that all messages of a tick fare alike."""
        end = 0
        for mute in self.periods(("", "freezers/0", "freezers/1"), DAY):
            if mute.start > end:
                yield mute._replace(end=(end := self.ticks[bisect_left(self.ticks, (mute.end,))].time - 1))

    def _ticks(self):
        rules = first = {
            "warm": {"field": "celsius", "above": -15, "for": 30 * MINUTE, "hysteresis": 1},
            "thawing": {"field": "celsius", "above": -10, "for": 0, "labels": {"stock": "ice"}},
            "silent": {"silent_for": 210 * MINUTE},
        }
        labels = {
            shop.name: {"region": ("north", "south")[number % 2], "stock": self.draw(("ice", "peas"))}
            for number, shop in enumerate(self.shops)
        }
        crashes, time, edit = list(self.periods(("crash",), 8 * HOUR)), START, None
        edits = list(self.periods(EDITS, 12 * HOUR))
        while time < self.end:
            time, before = time + self.chance.randrange(5 * MINUTE, HOUR), rules
            if crashed := bool(crashes and crashes[0].start <= time):
                time = max(time, crashes.pop(0).end)
                self.counts["crash"] += 1
            if edit and edit.end <= time:
                if edit.kind in ("exclude", "removal"):
                    rules = rules | {"warm": rules.get("warm", first["warm"]) | {"exclude": []}}
                    self.counts["put back"] += 1
                edit = None
            elif edits and edits[0].start <= time:
                edit = edits.pop(0)
                rules, labels = self._edited(edit.kind, rules, labels)
                self.counts[edit.kind] += 1
            saves = time < START + DAY or self.chance.random() < 0.15
            yield Tick(time, rules, labels, crashed or rules != before, saves)

    def _edited(self, kind, rules, labels):
        if kind == "labels":
            return rules, {name: own | {"stock": self.draw(("ice", "peas"))} for name, own in labels.items()}
        if kind == "removal":
            return {name: rule for name, rule in rules.items() if name != "warm"}, labels
        name, key, choices = {
            "limit": ("warm", "above", (-18, -15, -11)),
            "for": ("warm", "for", (10 * MINUTE, 30 * MINUTE, 150 * MINUTE)),
            "silent_for": ("silent", "silent_for", (210 * MINUTE, 330 * MINUTE)),
            "exclude": ("warm", "exclude", (["freezers/0", "freezers/1"], ["freezers/0", "freezers/2"])),
        }[kind]
        value = self.chance.choice([one for one in choices if one != rules[name].get(key)])
        return rules | {name: rules[name] | {key: value}}, labels

    def _freezer(self, freezer):
        kinds, troubles = TROUBLES[freezer.kind], list(self.periods(("trouble",), 14 * HOUR))
        messages = freezer.messages = list(self._measurements(freezer.shop, troubles))
        for period in troubles:
            trouble = period._replace(kind=self.draw(kinds))
            first, last = bisect_left(messages, (trouble.start,)), bisect_left(messages, (trouble.end,))
            own = messages[first:last]
            if own and (troubled := self._troubled(freezer, trouble, messages[first - 1], own)):
                messages[first:last] = troubled
                self.counts[trouble.kind] += 1
            else:
                self._decks[kinds].append(trouble.kind)
        last_sent = None
        for index, message in enumerate(messages if freezer.kind == "only changes" else ()):
            if message.reading == last_sent:
                messages[index] = message._replace(reading="unchanged")
                self.counts["unchanged"] += 1
            elif message.reading not in ("will", "deletion"):
                last_sent = message.reading
        return freezer

    def _measurements(self, shop, troubles):
        """A freezer warms by itself, and also around half of its troubles, where a mistake matters most."""
        chance, celsius = self.chance, COLD[0]
        spells = list(self.periods(("warm",), 12 * HOUR))
        for trouble in troubles[::2]:
            start = chance.choice(trouble[:2]) + chance.randrange(-2 * shop.interval, 2 * shop.interval)
            spells.append(Period(start, start + chance.randrange(8 * HOUR)))
        spells.sort()
        cuts = [one for one in shop.outages if one.kind == "power cut"]
        for number, due in enumerate(range(START + chance.randrange(shop.interval), self.end + HOUR, shop.interval)):
            time = due + int(2000 * chance.random())
            choices = WARM if during(spells, time) else COLD
            if number > 1 and (celsius not in choices or chance.random() < 0.3):
                celsius = chance.choice(choices)
            if not during(cuts, time):
                yield Message(time, time, celsius)

    def _troubled(self, freezer, trouble, previous, messages):
        """Return what a freezer sends instead of these messages, or None if the trouble can't happen now."""
        if trouble.kind == "device clock":
            # One message with a past time, between two that are on time, is an old reading to every reader.
            error = trouble.error if len(messages) > 1 else abs(trouble.error)
            return [one._replace(clock_error=error) for one in messages]
        if trouble.kind == "buffer":
            # No reader can know that a warm freezer has cooled, or that a silent one is measuring, until it sends.
            held = [one for one in messages if one.measured < previous.measured + 200 * MINUTE]
            if previous.reading not in COLD or len(held) < 2:
                return None
            # A payload's time is checked against the edge's clock, so a wrong one can make it implausible.
            if any(during(freezer.shop.wrong_clocks, one.measured) for one in (previous, *held)):
                return None
            times = count(held[-1].measured)
            sent = [one._replace(received=next(times)) for one in held]
            freezer.buffers.append(Period(held[0].measured, sent[-1].received))
            return sent + messages[len(held) :]
        if trouble.kind.startswith("retired"):
            ticks = self.ticks[bisect_left(self.ticks, messages[0][:1]) : bisect_left(self.ticks, messages[-1][:1])]
            if not ticks:
                return None
            freezer.retirements.append(self.chance.choice(ticks).time)
        if trouble.kind in ("silence", "retired while silent"):
            deletions = [one._replace(reading="deletion") for one in messages[2::20]]
            return [messages[0]._replace(reading="will"), *deletions]
        reading = "null" if trouble.kind == "retired while failed" else trouble.kind
        return [one._replace(reading=reading) for one in messages]
