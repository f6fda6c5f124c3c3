"""Tests that a status report is read the same with and without its devices, whatever their names are."""

from dataclasses import replace

from hypothesis import example, given
from hypothesis import strategies as st

from tidegate_wire.uplink.status_report import DeviceStatus, StatusReport

TEXTS = st.lists(st.sampled_from([*'[]{},:"\\a', ',"devices":[', '"edge"']), max_size=6).map("".join)


@given(st.lists(TEXTS, max_size=3), TEXTS)
@example(['],"edge":"other"}'], "")
def test_the_other_fields_are_the_same(names, note):
    devices = tuple(DeviceStatus(name=name, connected=True, events=1, last_event_time_ms=1) for name in names)
    report = StatusReport(edge="mill", online=True, policy_note=note, devices=devices, brief=True)
    assert StatusReport.decode(report.encode(), with_devices=False) == replace(report, devices=())
