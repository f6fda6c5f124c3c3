"""The work for one poll does not grow with the commands that an edge holds, or with the number of edges."""

from contextlib import closing

from tidegate_bridge.commands.ledger import CommandLedger, Stage
from tidegate_bridge.commands.notifications import Notifications
from tidegate_wire.records import RecordBatchBuilder, read_records
from tidegate_wire.uplink.commands import COMMANDS_STREAM, Command, Poll, Status


def sqlite_steps_of_a_poll(held):
    commands, builder = [Command(edge="e", device="d", id=f"c{n}") for n in range(held + 1)], RecordBatchBuilder()
    for command in commands:
        builder.append(1, b"e", command.encode())
    with closing(CommandLedger()) as ledger:
        for record in read_records(builder.build()):
            ledger.add_command(COMMANDS_STREAM, record)
        for command in commands[:held]:
            ledger.add_outcome(command.outcome(Status.ACCEPTED, 1), 1)
        steps, poll = [], Poll(word="w")
        ledger._db.set_progress_handler(lambda: steps.append(1), 1)
        reply = ledger.reply("e", poll, ledger.prepare("e", poll, 2)[1], 2)
        assert (reply.held, len(reply.commands), ledger.expected_by_ms("e")) == (held, 1, 0)
        assert ledger.count_open() == {Stage.NEW: 1, Stage.SENT: 0, Stage.AT_EDGE: held}
        return len(steps)


def test_a_poll_scans_none_of_the_commands_that_the_edge_holds():
    assert sqlite_steps_of_a_poll(500) == sqlite_steps_of_a_poll(5)


def test_an_edge_is_due_at_once_and_then_after_pauses_that_double():
    notifications = Notifications()
    for edge in ("a", "a", "b"):
        notifications.add(edge)
    assert list(notifications.due(0)) == [("a", True), ("b", True)]
    notifications.remove("b")
    assert [now_ms for now_ms in range(0, 8_000, 500) if list(notifications.due(now_ms))] == [1_000, 3_000, 7_000]
    notifications.add("a")
    assert list(notifications.due(20_000)) == [("a", True)]
