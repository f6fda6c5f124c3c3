"""The table of devices: counts, order, bounds."""

from collections import OrderedDict

from hypothesis import given
from hypothesis import strategies as st

from tests.edge.support import event
from tidegate_edge.devices.table import DEVICES_MAX, DeviceTable


def test_devices_are_counted_and_the_one_heard_last_comes_first() -> None:
    table = DeviceTable()
    table.note(table.heard_in([event(1, device="pump"), event(2, device="fan"), event(3, device="pump")]))
    table.note(table.heard_in([event(4, device="valve"), event(5, device="pump")]))
    latest = table.latest(2, {"pump", "fan"})
    assert [(device.name, device.events, device.connected) for device in latest] == [
        ("pump", 3, True),
        ("valve", 1, False),
    ]
    assert latest[0].last_event_time_ms == event(5).event_time_ms
    assert len(table) == 3


def test_the_device_that_was_heard_longest_ago_is_forgotten_first() -> None:
    table = DeviceTable()
    for number in range(DEVICES_MAX):
        table.note(table.heard_in([event(number, device=f"d{number}")]))
    table.note(table.heard_in([event(0, device="d0"), event(1, device="one more")]))
    assert len(table) == DEVICES_MAX
    names = [device.name for device in table.latest(DEVICES_MAX, ())]
    assert names[-1] == "d2"
    assert "d1" not in names
    assert {"d0", "one more"} == set(names[:2])


def test_a_group_of_more_devices_than_are_remembered_leaves_a_full_table() -> None:
    table = DeviceTable()
    table.note(table.heard_in([event(number, device=f"d{number}") for number in range(DEVICES_MAX + 100)]))
    assert len(table) == DEVICES_MAX
    assert table.latest(1, ())[0].name == f"d{DEVICES_MAX + 99}"


@given(st.lists(st.lists(st.sampled_from("abcdef"), min_size=1, max_size=8), max_size=12))
def test_it_says_what_a_plain_list_would(groups: list[list[str]]) -> None:
    table = DeviceTable()
    model: OrderedDict[str, tuple[int, int]] = OrderedDict()
    number = 0
    for group in groups:
        events = []
        for device in group:
            number += 1
            events.append(event(number, device=device))
            model[device] = (model.pop(device, (0, 0))[0] + 1, events[-1].event_time_ms)
        table.note(table.heard_in(events))
    told = {device.name: (device.events, device.last_event_time_ms) for device in table.latest(10, ())}
    assert told == dict(model)
