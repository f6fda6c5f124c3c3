"""A bridge that waits for its operator is notified sooner than the sites that it keeps offline."""

from types import SimpleNamespace

import pytest

from tidegate_admin.observe.state.causes import refusing_bridges
from tidegate_alarms.findings import problems_in
from tidegate_alarms.messages import compose
from tidegate_alarms.problems import Problems
from tidegate_runtime.enrolment import ClosedCode


@pytest.mark.parametrize(("code", "due_s"), [(ClosedCode.NEEDS_SYNC, 30), ("", 300)])
def test_only_a_bridge_that_needs_the_operator_is_raised_at_the_second_look(code, due_s):
    bridge = SimpleNamespace(name="b", closed_because="why", closed_code=code, refusals=(), started_at_ms=None)
    snapshot, problems = SimpleNamespace(bridges=[bridge], edges=[]), Problems(300_000)
    found = problems_in(snapshot, [one.as_alert(0) for one in refusing_bridges(snapshot)], [])
    assert next(at_s for at_s in range(0, 600, 30) if problems.update(found, [], 1000 * at_s, bool)) == due_s


def test_a_message_about_offline_sites_and_their_closed_bridge_gives_the_bridges_command():
    bridge = SimpleNamespace(
        name="b", closed_because="why", closed_code=ClosedCode.NEEDS_SYNC, refusals=(), started_at_ms=None
    )
    snapshot = SimpleNamespace(bridges=[bridge], edges=[])
    found = problems_in(snapshot, [one.as_alert(0) for one in refusing_bridges(snapshot)], [])
    (closed,) = Problems(0).update(found, [], 0, bool)
    fields = {"id": "a", "site": "a", "field": "edge:a offline", "text": "Edge a is offline.", "hint": "Go there."}
    assert "site sync --recover" in compose([closed.model_copy(update=fields), closed], 2000).body
