"""Tests `tidegate server quorum` as a process, by adding a second voter to a single core node and removing it again."""

import json
from pathlib import Path

import pytest

from tests.cli.commands.tidegate import tidegate
from tests.sdk.streams import Core
from tests.support.ports import free_port
from tests.support.processes import TidegatePart
from tests.support.waiting import wait_until

UNREACHABLE = 3
REFUSED = 4


@pytest.mark.slow
def test_a_second_node_votes_and_votes_no_more(tmp_path: Path, core: Core) -> None:
    told = ["--voters", f"1@{core.address}", "--log-level", "warning"]
    where = ["--listen", f"127.0.0.1:{free_port()}", "--data-dir", str(tmp_path / "data")]
    with TidegatePart(["core", "--node-id", "2", *where, *told], tmp_path) as second:
        address = second.wait_ready()["listen"]

        def rows() -> list[list[str]]:
            described = tidegate("server", "quorum", "describe", "--core", core.address)
            assert described.returncode == 0
            return [line.split() for line in described.stdout.splitlines()[1:]]

        # The leader learns a node's position from that node's next fetch, which can come after the node is ready.
        expected = [["1", "leads", "0", core.address], ["2", "no", "0", address]]
        wait_until(lambda: rows() == expected, 60, f"the quorum is {expected}")
        added = tidegate("server", "quorum", "add", "2", "--core", f"{core.address},{address}", "--json")
        assert added.returncode == 0, added.stderr
        assert {one["node"]: one["votes"] for one in json.loads(added.stdout)["replicas"]} == {1: True, 2: True}
        again = tidegate("server", "quorum", "add", "2", "--core", core.address)
        assert (again.returncode, again.stderr) == (REFUSED, "error: voter 2: node 2 is already a voter\n")
        removed = tidegate("server", "quorum", "remove", "2", "--core", address, "--json")
        assert removed.returncode == 0, removed.stderr
        assert {one["node"]: one["votes"] for one in json.loads(removed.stdout)["replicas"]} == {1: True, 2: False}
        assert second.terminate() == 0


@pytest.mark.slow
def test_a_node_that_is_not_there_or_is_needed_is_refused_with_what_to_do(core: Core) -> None:
    unknown = tidegate("server", "quorum", "add", "9", "--core", core.address)
    assert unknown.returncode == REFUSED
    assert "there is no node 9" in unknown.stderr
    assert "hint: start it with" in unknown.stderr
    only = tidegate("server", "quorum", "remove", "1", "--core", core.address)
    assert (only.returncode, only.stderr) == (REFUSED, "error: voter 1: node 1 is the only voter\n")


@pytest.mark.slow
def test_a_core_that_is_not_there_is_said_so() -> None:
    result = tidegate("server", "quorum", "describe", "--core", f"127.0.0.1:{free_port()}", "--timeout", "3")
    assert result.returncode == UNREACHABLE
    assert "can't be reached" in result.stderr
    assert tidegate("server", "quorum", "describe", "--core", "nowhere").returncode == 2
