"""Statements that are committed as one are a transaction like any other."""

import sqlite3
from contextlib import closing

import pytest

from tests.edge.support import query
from tidegate_edge.event_log.opening import FILE_NAME
from tidegate_edge.event_log.storage.procedures import PROCEDURES_MAX, VALUES_MAX, Procedures


@pytest.fixture
def connection(tmp_path):
    with closing(sqlite3.connect(tmp_path / FILE_NAME, isolation_level=None)) as opened:
        opened.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (value UNIQUE)")
        yield opened


def replacing(values):
    return [("DELETE FROM t", ()), (f"INSERT INTO t VALUES {','.join(['(?)'] * len(values))}", values)]


def test_others_see_each_as_it_was_given_and_no_procedure(tmp_path, connection):
    procedures = Procedures(connection)
    for count in (VALUES_MAX, *range(PROCEDURES_MAX + 2), 0):
        values = ["007", b"\0", None, *range(count)]
        procedures.commit(replacing(values))
        assert query(tmp_path, "SELECT value FROM t ORDER BY rowid") == [(value,) for value in values]
    assert connection.execute("SELECT count(*) FROM sqlite_temp_master").fetchone() == (2 * PROCEDURES_MAX,)
    assert query(tmp_path, "SELECT DISTINCT tbl_name FROM sqlite_master") == [("t",)]


def test_one_that_fails_at_its_end_leaves_nothing(tmp_path, connection):
    procedures = Procedures(connection)
    procedures.commit(replacing([1, 2]))
    with pytest.raises(sqlite3.IntegrityError):
        procedures.commit(replacing([3, 3]))
    assert not connection.in_transaction
    assert query(tmp_path, "SELECT * FROM t") == [(1,), (2,)]
