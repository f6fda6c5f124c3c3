"""Runs promtool, Prometheus's own checker."""

import subprocess
from pathlib import Path

from tests.support.peers import require_peer

PROMETHEUS = Path(__file__).parents[2] / "docs" / "prometheus"
_FEWER_COLLECTIONS = ("GOGC=800", "GOMAXPROCS=1")
"""With Go's defaults, a test of the rules takes half as much CPU time again."""


def promtool(*arguments: str, standard_input: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    command = ["env", *_FEWER_COLLECTIONS, require_peer("promtool"), *arguments]
    return subprocess.run(
        command, input=standard_input, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, cwd=PROMETHEUS, check=False
    )
