"""The log lines that an edge keeps for `tidegate site logs`: bounded, without secrets, and saved at an exit."""

import logging

import pytest
import structlog

from tidegate_edge.diagnostics.recent_logs import FILE_NAME, RecentLogs, recent_logs_kept
from tidegate_wire.uplink.diagnostics import ANSWER_BYTES_MAX, LINES_MAX, Diagnostics, LogsRequest
from tidegate_wire.uplink.json_fields import UplinkMessageError


@pytest.mark.parametrize(
    "fields",
    [
        {"password": "hunter2"},
        {"sasl_password": b"hunter2"},
        {"payload": "hunter2"},
        {"uplink": "mqtts://me:hunter2@host:1"},
        {"uplink": "mqtts://me:it's@hunter2@host:1"},
        {"reason": "x" * 480 + " mqtt://me:hunter2" + "y" * 100 + "@host"},
        {"reason": "line 3: pump:$7$101$hunter2$abc=="},
        {"reason": "wss://host/?token=hunter2&a=1"},
        {"settings": {"password": "a hunter2"}},
        {"reason": "-----BEGIN PRIVATE KEY-----\nhunter2\n"},
        {"exc_info": ValueError("password = hunter2")},
    ],
    ids=lambda fields: str(fields)[:30],
)
def test_secrets_are_removed(fields):
    logs = RecentLogs()
    logs.add("error", {"event": "e", "file": "password_file: /etc/passwords", **fields})
    answer = logs.latest(LogsRequest()).encode()
    assert b"hunter2" not in answer
    assert b"***" in answer
    assert b"password_file: /etc/passwords" in answer


def test_an_answer_is_bounded_and_routine_lines_push_out_no_warning():
    logs = RecentLogs()
    logs.add("warning", {"event": "rare", "number": float("nan")})
    for number in range(LINES_MAX + 1):
        logs.add("info", {"event": "routine", "number": number})
    logs.add("info", {"event": "huge"} | {f"field{number}": "\0\ud800€" * 400 for number in range(30)})
    answer = logs.latest(LogsRequest(lines=LINES_MAX))
    assert len(answer.encode()) <= ANSWER_BYTES_MAX
    assert len(answer.entries) + answer.omitted == LINES_MAX
    assert [Diagnostics.decode(answer.encode()).entries[-2]["number"], answer.entries[-1]["event"]] == [
        LINES_MAX,
        "huge",
    ]
    assert [line["number"] for line in logs.latest(LogsRequest(level="warning")).entries] == ["nan"]


@pytest.mark.parametrize("payload", [b"[]", b'{"lines": 0}', b'{"lines": 1001}', b'{"level": "loud"}'])
def test_an_invalid_request_is_refused(payload):
    with pytest.raises(UplinkMessageError):
        LogsRequest.decode(payload)


def test_the_next_process_reports_why_the_last_one_exited(tmp_path):
    def fail():
        with recent_logs_kept(tmp_path):
            structlog.get_logger().warning("disk.slow")
            logging.getLogger("library").error("from a %s", "library")
            raise OSError("the disk failed")

    (tmp_path / FILE_NAME).write_text("damaged")
    with pytest.raises(OSError, match="disk"):
        fail()
    with recent_logs_kept(tmp_path) as logs:
        lines = logs.latest(LogsRequest()).entries
    assert [line["event"] for line in lines] == ["disk.slow", "from a library", "edge.failed"]
    assert lines[-1]["exception"].startswith("OSError: the disk failed (at test_recent_logs.py:")
