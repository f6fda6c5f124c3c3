"""A type checker finds the mistakes in a program that uses the SDK."""

import inspect
import re
import subprocess
import sys
from typing import get_type_hints

import pytest

import tidegate
from tidegate import Consumer, Gateway
from tidegate.frames import FrameOptions, to_arrow
from tidegate.options import BatchOptions, CommandOptions, ConsumerOptions, TableOptions
from tidegate.table import _NOT_FOR_TABLES

PROGRAM = f"""
import tidegate
from tidegate import {", ".join(tidegate.__all__)}
from tidegate import Consumr  # wrong
from tidegate.frames import to_arrow, to_pandas

async def main(gateway: Gateway) -> None:
    tidegate.Tabel  # wrong
    Consumer("s", core="c", grup="g")  # wrong
    events = BlockingConsumer("s", core="c", group="g", start="latest", completeness=True)
    BlockingConsumer("s", core="c", untill_end=True)  # wrong
    BlockingConsumer("s", core="c", start="lates")  # wrong
    events.batches(10, wait_s=1)
    events.batches(10, wait=1)  # wrong
    Table("s", core="c", login=Login())
    Table("s", core="c", logon=Login())  # wrong
    Table("s", core="c", group="g")  # wrong
    Table("s")  # wrong
    CompletenessTracker("s", core="c", period=1)  # wrong
    to_pandas(events, rows="values", topics=["a/+"])
    to_pandas(events, field=["celsius"])  # wrong
    to_arrow(events, rows="value")  # wrong
    await gateway.command("e", "d", expires_s=5)
    await gateway.command("e", "d", expire_s=5)  # wrong
"""


@pytest.mark.slow
def test_mypy_rejects_exactly_the_wrong_lines(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    # These libraries are in none of the signatures, and would take most of the time.
    (tmp_path / "mypy.ini").write_text("[mypy]\n[mypy-kio.*,rich.*,numpy.*,cryptography.*]\nfollow_imports = skip\n")
    command = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", "program.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    rejected = set(map(int, re.findall(r"^program\.py:(\d+): error", done.stdout, re.MULTILINE)))
    wrong = {number for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")}
    assert rejected == wrong, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("options", "function", "left_out"),
    [
        (ConsumerOptions, Consumer.__init__, {"core"}),
        (TableOptions, Consumer.__init__, {"core", *_NOT_FOR_TABLES}),
        (BatchOptions, Consumer.batches, set()),
        (CommandOptions, Gateway.send, set()),
        (FrameOptions, to_arrow, set()),
    ],
)
def test_typed_options_are_the_keyword_arguments_that_they_are_passed_to(options, function, left_out):
    types, names = get_type_hints(function), set(inspect.getfullargspec(function).kwonlyargs) - left_out
    assert get_type_hints(options) == {name: types[name] for name in names}
