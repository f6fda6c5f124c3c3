"""Compares the columns of the views and tables in the manual with those of the latest release.

`documented.txt` allows additions, and has no order. But a further column breaks a user's `SELECT *`, `UNION` or
`INSERT ... SELECT`, and makes a name in a join ambiguous. So here, the release's own code creates its tables, and the
columns must be equal.
"""

import os
import subprocess
import sys
from pathlib import Path

from tests.compatibility.documented import read_list
from tests.support.commits import RELEASES
from tests.support.postgres import query

ADVICE = (
    "A view or a table that the manual names keeps exactly its columns, because users' SELECT * and joins "
    "depend on them. Undo this change, and put new data into a new view or table that users can join."
)
_COLUMNS = """
    SELECT relname::text, array_agg(attname || ' ' || format_type(atttypid, atttypmod) ORDER BY attnum)
    FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
    WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'p', 'v', 'm') AND attnum > 0 AND NOT attisdropped
    GROUP BY 1
"""


def fixed_relations():
    """Return the names of the views and tables that the latest release documents."""
    return {subject.split()[-1] for subject in read_list() if subject.startswith(("sql view ", "sql table "))}


def create_tables_of(release, dsn):
    command = [sys.executable, "-c", "import interface, sys; interface.create_tables(sys.argv[1])", dsn]
    subprocess.run(
        command, cwd=Path(__file__).parent, env=os.environ | {"PYTHONPATH": release.python_path()}, check=True
    )


def columns_in(dsn):
    """Return each relation's columns with their types, in order."""
    return dict(query(dsn, _COLUMNS))


def differences(fixed, current):
    found = []
    for name, columns in sorted(fixed.items()):
        now = current.get(name, [])
        changes = [f"{name} has the further column {one}" for one in now if one not in columns]
        changes += [f"{name} has lost the column {one}" for one in columns if one not in now]
        if now != columns:
            found += changes or [f"{name} has its columns in another order: {', '.join(now)}"]
    return found


def check(fixed, dsn):
    """Raises `AssertionError` with each difference, and with what to do instead."""
    if found := differences(fixed, columns_in(dsn)):
        raise AssertionError("\n".join([f"Compared with release {RELEASES[-1].name}:", *found, ADVICE]))
