"""Adds a depot to a world. Its devices report the truth in their faulty ways, and note which messages were honest."""

from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from tests.alarms.year.truth import BATTERY, DRAIN, FREEZER, PIPE, PUMP, ROOM, Subject, Truth
from tests.alarms.year.world import DAY, HOUR, MINUTE, START, Message, Period, Sensor, during

INTERVAL, FAST_INTERVAL, LONG_OUTAGE, LATENCY = 15 * MINUTE, 12_000, 54 * HOUR, 40
_RUNS = {"field": "state", "state": "RUN"}
_DRY = {"field": "flow", "below": 1, "for": 20 * MINUTE}
RULES = {
    "frost": {"topic": ["rooms/+", "halls/+"], "field": ["temp", "*Temperature"], "below": 2, "unit": "°C"},
    "cellar frost": {"topic": "cellars/+", "field": "temp", "below": 2, "for": 20 * MINUTE},
    "flood": {"topic": "sumps/+", "field": "state", "state": "wet", "normal": "dry", "for": 20 * MINUTE},
    "wet floor": {"topic": "floors/+", "field": "state", "state": "wet"},
    "well is dry": _DRY | {"topic": "wells/+", "while": _RUNS | {"off": "STOP"}},
    "cistern is dry": _DRY | {"topic": "cisterns/+", "while": _RUNS},
    "no coolant": _DRY | {"topic": "presses/+", "for": MINUTE, "while": _RUNS | {"off": "STOP"}},
    "no oil": _DRY | {"topic": "lathes/+/oil", "for": MINUTE, "while": _RUNS | {"off": "STOP", "topic": "lathes/+/on"}},
    "cargo": {"topic": "loggers/+", "field": "celsius", "above": -15, "hysteresis": 1, "for": 40 * MINUTE},
    "dead": {"topic": ["zigbee/+", "bridged/+"], "field": "celsius", "silent_for": 2 * HOUR},
    "pipe burst": {"topic": "mains/+", "field": "litres", "rises_by": 500, "within": 3 * HOUR},
}
COMPLETIONS = {"wet floor": {"normal": "dry"}, "cistern is dry": {"while": _RUNS | {"off": "STOP"}}}
"""The operator completes these rules on the last day. Until then, no word can clear their alarms."""
BUFFERS = {
    "buffer in order": (1, 0),
    "buffer oldest first, at once": (1, 1),
    "buffer newest first, at once": (-1, 1),
    "buffer oldest first, trickled": (1, 4 * MINUTE),
    "buffer newest first, trickled": (-1, 4 * MINUTE),
}
"""The direction, and the time between two messages. Unless that is 0, the present reading comes first."""
REPEATS = {
    "cache republished": {},
    "stale cache republished": {},
    "retained message resent": {"mqtt-retain": "1", "mqtt-resent": "1"},
}
"""The headers that the edge gives them."""
WORDS = {"error code": "E01", "word for a fault": "error", "code in a guard": "E01", "fault in a guard": "error"}
UNITS = {"switch to °F": "°F", "switch to K": "K", "switch without a rule's unit": "°F", "unit of no temperature": "%"}
ZEROS = {"false zeros in a row": 1, "false zeros in turns": 2}


def _in_unit(celsius, unit):
    return round({"°F": celsius * 1.8 + 32, "K": celsius + 273.15}.get(unit, celsius), 2)


def _thermometer(own_unit):
    def say(truth, time, trouble):
        unit = UNITS.get(trouble, own_unit)
        return {"temp": f"{_in_unit(truth.at(time), unit)} {unit}".strip()}

    return say


def _tasmota(truth, time, trouble):
    unit = UNITS.get(trouble, "°C")
    return {"DS18B20": {"Temperature": _in_unit(truth.at(time), unit)}, "TempUnit": unit[-1]}


def _switch(truth, time, trouble):
    return {"state": WORDS.get(trouble, truth.at(time))}


def _pump(truth, time, trouble):
    """Its flow is a little different in each message."""
    state, flow = truth.at(time)
    return {"state": WORDS.get(trouble, state), "flow": flow and flow + time % 997 / 10_000}


def _logger(truth, time, _):
    return {"celsius": truth.at(time)}


def _steady(truth, time, _):
    return {"celsius": 4} if truth.at(time) == "alive" else None


def _meter(truth, time, trouble):
    return {"litres": 0 if trouble else round(truth.litres(time), 1)}


class Model(NamedTuple):
    topic: str
    rule: str
    subject: Subject
    say: Callable
    """Returns the payload for a moment and a trouble, or None if the device sends nothing."""
    troubles: tuple = ()
    has_clock: bool = False
    is_understood: bool = True
    """Whether its rule can make anything of its ordinary messages."""


_STATE_WORDS, _GUARD_WORDS = tuple(WORDS)[:2], tuple(WORDS)[2:]
MODELS = {
    "repeats": [
        Model("zigbee/1", "dead", BATTERY, _steady, ("cache republished",), has_clock=True),
        Model("zigbee/2", "dead", BATTERY, _steady, ("stale cache republished",), has_clock=True),
        Model("bridged/1", "dead", BATTERY, _steady, ("retained message resent",)),
        Model("loggers/3", "cargo", FREEZER, _logger, tuple(REPEATS)[:2], has_clock=True),
    ],
    "buffers": [
        Model("loggers/1", "cargo", FREEZER, _logger, tuple(BUFFERS), has_clock=True),
        Model("loggers/2", "cargo", FREEZER, _logger, tuple(BUFFERS), has_clock=True),
        Model("wells/2", "well is dry", PUMP, _pump, tuple(BUFFERS), has_clock=True),
    ],
    "units": [
        Model("rooms/1", "frost", ROOM, _thermometer("°C"), ("switch to K", "unit of no temperature")),
        Model("rooms/2", "frost", ROOM, _thermometer("°F")),
        Model("rooms/3", "frost", ROOM, _thermometer("K")),
        Model("rooms/4", "frost", ROOM, _thermometer("")),
        Model("halls/1", "frost", ROOM, _tasmota, ("switch to °F",)),
        Model("cellars/1", "cellar frost", ROOM, _thermometer("°C"), ("switch without a rule's unit",)),
        Model("cellars/2", "cellar frost", ROOM, _thermometer("°F"), is_understood=False),
        Model("cellars/3", "cellar frost", ROOM, _thermometer("°C")),
    ],
    "words": [
        Model("sumps/1", "flood", DRAIN, _switch, _STATE_WORDS),
        Model("floors/1", "wet floor", DRAIN, _switch, _STATE_WORDS),
        Model("wells/1", "well is dry", PUMP, _pump, _GUARD_WORDS),
        Model("cisterns/1", "cistern is dry", PUMP, _pump, _GUARD_WORDS),
    ],
    "zeros": [Model("mains/1", "pipe burst", PIPE, _meter, tuple(ZEROS))],
}
MACHINES = (Model("presses/1", "no coolant", PUMP, _pump), Model("lathes/1/oil", "no oil", PUMP, _pump))
"""They work through the depot's long outage. The lathe's state comes through another partition."""
TROUBLES = (*BUFFERS, *REPEATS, *WORDS, *UNITS, *ZEROS)
_OBSCURING = {*WORDS, *ZEROS, "switch without a rule's unit", "unit of no temperature"}


class Report(NamedTuple):
    """A measurement that reached the edge."""

    measured: int
    received: int
    is_honest: bool
    """Whether a reader who knows the rule can tell the true state from it."""
    buffer: Period | None = None
    """If a newer measurement has overtaken it: from the arrival of that one to the end of the upload."""


@dataclass(eq=False)
class Device:
    part: str
    model: Model
    sensor: Sensor
    truth: Truth
    reports: list = field(default_factory=list)
    troubles: list = field(default_factory=list)


def add_depot(world, *, has_machines=True):
    """The depot has the outages of a shop, and shares the service with the shops. No edit changes its rules."""
    world.shops.append(depot := world.new_shop(f"shop-{len(world.shops)}", INTERVAL))
    outage = _long_outage(world, depot) if has_machines else None
    world.devices = [_device(world, depot, part, model) for part, models in MODELS.items() for model in models]
    depot.sensors = [one.sensor for one in world.devices]
    if has_machines:
        press, lathe = (_device(world, depot, "backlog", model, outage) for model in MACHINES)
        world.devices += [press, lathe]
        depot.sensors += [press.sensor, lathe.sensor, _state_apart(lathe.sensor)]
    depot.heard = sorted(one.received for own in depot.sensors if not own.is_late for one in own.messages)
    world.counts["events"] += sum(len(one.messages) for one in depot.sensors)
    _add_rules(world, {depot.name: {"region": "west"}})


def _add_rules(world, labels):
    last = bisect_left(world.ticks, (world.end - DAY // 2,))
    completed = {name: rule | COMPLETIONS.get(name, {}) for name, rule in RULES.items()}
    world.completed, merged = world.ticks[last].time, {}  # service.py sees new labels by their identity
    for number, tick in enumerate(world.ticks):
        world.ticks[number] = tick._replace(
            rules=tick.rules | (RULES if number < last else completed),
            labels=merged.setdefault(id(tick.labels), (tick.labels, tick.labels | labels))[1],
            restarts=tick.restarts or number == last,
        )


def _long_outage(world, depot):
    start = world.chance.randrange(START + 2 * DAY, world.end - 2 * DAY - LONG_OUTAGE)
    outage = Period(start, start + LONG_OUTAGE, "uplink outage")
    others = [one for one in depot.outages if one.end < start - 8 * HOUR or one.start > outage.end + 8 * HOUR]
    depot.outages = sorted([*others, outage])
    world.counts["long outage"] += 1
    return outage


def _state_apart(machine):
    """Move a machine's state to a topic of its own, on which only its changes are sent."""
    changes = [next(run) for _, run in groupby(machine.messages, lambda one: one.reading["state"])]
    messages = [one._replace(reading={"state": one.reading["state"]}) for one in changes]
    machine.messages = [one._replace(reading={"flow": one.reading["flow"]}) for one in machine.messages]
    return Sensor(machine.shop, "lathes/1/on", "equipment", is_late=True, messages=messages)


def _device(world, depot, part, model, busy=None):
    truth, sensor = Truth(world, model.subject, busy), Sensor(depot, model.topic, "equipment")
    device, cuts = Device(part, model, sensor, truth), [one for one in depot.outages if one.kind == "power cut"]
    troubles = device.troubles = list(_troubles(world, device, cuts))
    for number, time in enumerate(_times(world, busy)):
        kind = trouble.kind if (trouble := during(troubles, time)) and number % ZEROS.get(trouble.kind, 1) == 0 else ""
        payload = model.say(truth, time, kind)
        if payload and (kind in BUFFERS or not during(cuts, time)):
            received = time + LATENCY * model.has_clock
            sensor.messages.append(Message(received, time, payload | ({"ts": time} if model.has_clock else {})))
            measured = received if model.subject is BATTERY else time  # a silence counts between arrivals
            device.reports.append(Report(measured, received, model.is_understood and kind not in _OBSCURING))
    repeats = []
    for trouble in troubles:
        first, last = (bisect_left(device.reports, (time,)) for time in trouble[:2])
        if trouble.kind in BUFFERS:
            _upload(device, first, last, *BUFFERS[trouble.kind])
        if trouble.kind in REPEATS:
            times = [time for time in trouble[:2] if not during(cuts, time)]
            repeats += [_repeat(world, device, time, trouble.kind) for time in times]
        else:
            times = [one.measured for one in device.reports[first:last]]
        if any(during(truth.incidents, time) for time in times):
            world.counts[f"{trouble.kind}, during an incident"] += 1
    sensor.messages = sorted(sensor.messages + repeats, key=lambda one: one.received)
    return device


def _times(world, busy):
    time = START + world.chance.randrange(INTERVAL)
    while time < world.end:
        yield time
        is_busy = busy and busy.start - INTERVAL < time < busy.end
        time += (FAST_INTERVAL if is_busy else INTERVAL) + world.chance.randrange(-500, 500)


def _troubles(world, device, cuts):
    """A trouble lies around or inside an incident, or over its start or end. Loggers also buffer in power cuts."""
    chance, kinds, periods = world.chance, device.model.troubles, []
    for incident in device.truth.incidents if kinds else ():
        inside = sorted(chance.randrange(incident.start, incident.end) for _ in range(2))
        before, after = (incident[side] + sign * chance.randrange(3 * HOUR) for side, sign in enumerate((-1, 1)))
        periods.append(Period(chance.choice((before, inside[0])), chance.choice((after, inside[1]))))
    if kinds == tuple(BUFFERS):
        apart = [one for one in periods if all(one.end + 5 * HOUR < cut.start or cut.end < one.start for cut in cuts)]
        periods = sorted(apart + cuts)
    free = START + DAY
    for period in periods:
        if free < period.start:
            yield Period(period.start, period.end, world.draw(kinds))
            free = period.end + HOUR + (period.end - period.start) // 3


def _upload(device, first, last, direction, pause):
    """Deliver the reports from `first` on together with the one at `last`, which is the present reading."""
    present, count = device.reports[last].received, last - first
    buffer = Period(present, present + count * pause) if pause else None
    for place, index in enumerate(range(first, last)[::direction], 1):
        received = present + (place * pause if pause else place - count - 1)
        device.reports[index] = device.reports[index]._replace(received=received, buffer=buffer)
        device.sensor.messages[index] = device.sensor.messages[index]._replace(received=received)


def _repeat(world, device, time, kind):
    """A hub that crashed has saved its cache some messages ago."""
    age = world.chance.randrange(2, 12) if kind == "stale cache republished" else 1
    message = device.sensor.messages[bisect_left(device.reports, (time,)) - age]
    return message._replace(received=time, headers=REPEATS[kind])
