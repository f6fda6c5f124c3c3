"""Compares the columns of the released views, and of the tables in the manual, with those of the latest release.

The lists in `released/` allow additions, and have no order. But a further column breaks a user's `SELECT *`, `UNION` or
`INSERT ... SELECT`, and makes a name in a join ambiguous. So here, the release's own code creates its tables, and the
columns must be equal.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.compatibility.lists import read_list
from tests.support.commits import CHECKOUT, RELEASES
from tests.support.postgres import query

ADVICE = (
    "A released view, or a table that the manual names, keeps exactly its columns, because users' SELECT * and joins "
    "depend on them. Undo this change, and put new data into a new view or table that users can join."
)
_MANUAL = ("README.md", "docs", "examples", ":!docs/development", ":!docs/reference/compatibility.md")
"""The excluded pages describe internal tables too."""
_COLUMNS = """
    SELECT relname::text, array_agg(attname || ' ' || format_type(atttypid, atttypmod) ORDER BY attnum)
    FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
    WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'p', 'v', 'm') AND attnum > 0 AND NOT attisdropped
    GROUP BY 1
"""


def released(kind, releases=RELEASES):
    """Return the names of these releases' views or tables."""
    start = f"sql {kind} "
    return {subject.removeprefix(start) for one in releases for subject in read_list(one) if subject.startswith(start)}


def fixed_relations():
    """The releases' manuals count too, so that deleting a sentence does not free a table."""
    text = ""
    for commits in ([], [one.commit for one in RELEASES]):
        command = ["git", "-C", CHECKOUT, "grep", "-hI", "readings", *commits, "--", *_MANUAL]
        text += subprocess.check_output(command, encoding="utf-8")
    words = re.findall(r"\w+", re.sub("ON FUNCTION .*", "", text))  # a function may have a table's name
    return released("view") | released("table").intersection(words)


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
