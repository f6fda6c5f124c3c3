"""A copy of an earlier message is a repeat, also if its time has no zone."""

from datetime import UTC, datetime

from tests.alarms.rig import Rig, at

FROST = {"name": "frost", "topic": "tele/+/SENSOR", "field": "*.Temperature", "below": 2}
SILENT = {"name": "silent", "topic": "tele/+/SENSOR", "silent_for": "12m"}


def send(rig, minute, shown, celsius):
    time = datetime.fromtimestamp(at(shown + 60) / 1000, UTC).strftime("%FT%T")
    rig.send(minute, {"Time": time, "AM2301": {"Temperature": celsius}, "TempUnit": "C"}, topic="tele/west/SENSOR")
    rig.advance(minute + 4)


def test_a_copy_of_an_earlier_message_clears_nothing():
    rig = Rig(FROST, SILENT)
    for minute, celsius in ((0, 8), (5, 8.1), (10, 8.2), (15, -1.5)):
        send(rig, minute, minute, celsius)
    rig.advance(40)
    rig.restart()
    for minute, shown, celsius in ((45, 10, 8.2), (50, 10, 8.2), (55, 0, 8)):
        send(rig, minute, shown, celsius)
    assert rig.open() == ["frost", "silent"]
    send(rig, 60, 60, 8.2)
    assert rig.open() == []


def test_a_steady_sensor_stays_alive_in_the_hour_that_repeats():
    rig = Rig(FROST, SILENT)
    for minute in range(0, 240, 5):
        send(rig, minute, minute - 60 * (minute >= 120), 8)
    assert rig.alarms() == []
