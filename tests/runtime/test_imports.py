"""Tests which annotations a process of the `tidegate` command keeps."""

import subprocess
import sys

import pytest

SCRIPT = """
import sys, typing
from tidegate_cli.commands import main
sys.argv[1:] = ["--version"]
try:
    main()
except SystemExit:
    pass
from tidegate_cli.commands.manual import manual
from tidegate_runtime.observability.metric import Histogram, Metric, counter
assert (counter.__annotations__, Histogram.observe.__annotations__) == ({}, {})
assert typing.get_type_hints(Metric)["name"] is str
assert "search" in manual.__annotations__
"""


@pytest.mark.slow
def test_the_functions_of_components_lose_their_annotations_but_fields_and_commands_keep_them():
    subprocess.run([sys.executable, "-c", SCRIPT], check=True, capture_output=True)
