"""Tests the state file and its directory: it round-trips, a damaged one is refused, and other files are left alone."""

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate_devtools.dev.data_dir import DataDir
from tidegate_devtools.dev.errors import AlreadyRunningError, NotADevDirectoryError
from tidegate_devtools.dev.options import USUAL
from tidegate_devtools.dev.state import DevState, Ports
from tidegate_devtools.local.processes import ProcessIdentity

PORT = st.integers(1, 65_535)
PROCESS = st.builds(ProcessIdentity, pid=st.integers(1, 2**22), started=st.text())
STATES = st.builds(
    DevState,
    ports=st.builds(Ports, kafka=st.tuples(PORT, PORT, PORT), mqtt=PORT, uplink=PORT),
    supervisor=st.none() | PROCESS,
    parts=st.dictionaries(st.text(), PROCESS, max_size=6),
)


@given(STATES)
def test_a_state_is_read_as_it_was_written(state: DevState) -> None:
    assert DevState.from_json(state.to_json()) == state


@given(STATES, st.data())
def test_a_damaged_state_is_refused_in_one_way(state: DevState, data: st.DataObject) -> None:
    fields: Any = json.loads(state.to_json())
    at = data.draw(st.sampled_from(["tidegate_dev", "ports", "parts"]))
    fields[at] = data.draw(st.none() | st.text() | st.just([1]) | st.just({"kafka": ["x"]}))
    with pytest.raises(ValueError, match=r"."):
        DevState.from_json(json.dumps(fields))


@pytest.mark.parametrize("text", ["", "{", "[]", "null", '{"ports": {}}', '{"tidegate_dev": 99}'])
def test_a_file_that_is_no_state_is_refused_with_what_to_do(tmp_path: Path, text: str) -> None:
    directory = DataDir(tmp_path)
    directory.state_file.write_text(text, encoding="utf-8")
    with pytest.raises(NotADevDirectoryError, match="can't be read") as error:
        directory.state()
    assert error.value.hint
    assert error.value.exit_code == 2


def test_one_at_a_time_has_the_directory(tmp_path: Path) -> None:
    first, second = DataDir(tmp_path / "data"), DataDir(tmp_path / "data")
    first.lock()
    first.save(DevState(ports=USUAL, supervisor=ProcessIdentity(pid=4711, started="1@boot")))
    with pytest.raises(AlreadyRunningError, match=r"process 4711.*127\.0\.0\.1:19092") as error:
        second.lock()
    assert (error.value.exit_code, f"dev stop --data-dir {tmp_path}/data`" in error.value.hint) == (4, True)
    first.release()
    second.lock()
    second.release()


def test_a_directory_with_something_else_in_it_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("chapter 1", encoding="utf-8")
    with pytest.raises(NotADevDirectoryError, match="not created by tidegate dev"):
        DataDir(tmp_path).lock()
    assert [entry.name for entry in tmp_path.iterdir()] == ["thesis.tex"]


def test_clearing_deletes_everything_but_what_links_point_to(tmp_path: Path) -> None:
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    (elsewhere / "keep").write_text("me", encoding="utf-8")
    directory = DataDir(tmp_path / "data")
    directory.lock()
    directory.prepare()
    directory.save(DevState(ports=USUAL))
    (directory.path / "link").symlink_to(elsewhere)
    directory.clear()
    directory.release()
    assert [entry.name for entry in directory.path.iterdir()] == ["lock"]
    assert (elsewhere / "keep").exists()
