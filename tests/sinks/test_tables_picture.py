"""The manual's picture of the PostgreSQL sink's tables shows what a sink's database has."""

import re

import pytest

from tests.sinks.postgres_rig import opened
from tests.support.commits import CHECKOUT
from tests.support.markdown import manual
from tests.support.postgres import query

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

SOURCE = (CHECKOUT / "docs/images/tables.dot").read_text("utf-8")
RELATIONS = """
    SELECT table_name::text, table_type = 'VIEW', array_agg(column_name::text)
    FROM information_schema.tables JOIN information_schema.columns USING (table_schema, table_name)
    WHERE table_schema = 'public' GROUP BY 1, 2
"""


def drawn():
    """Return for each name in the picture whether it is drawn as a view, and its columns."""
    cluster = re.search(r"subgraph cluster_views \{.*?\}", SOURCE, re.DOTALL)[0]
    shared = re.search(r"the columns\\n(.*?)\"", cluster)[1].replace(" and ", ", ").split(", ")
    found = {}
    for line in SOURCE.splitlines():
        for name in re.findall(r"<b>(\w+)</b>", line):
            columns = re.findall(r"\w+", line.rpartition("</b>")[2].replace("<br/>", " "))
            found[name] = "fillcolor" not in line, {*columns, *(shared if line in cluster else ())}
    return found


async def test_every_relation_and_column_in_the_picture_exists_and_no_view_is_left_out(postgres):
    dsn, picture = postgres.new_database(), drawn()
    async with opened(dsn):
        real = {name: (is_view, set(columns)) for name, is_view, columns in query(dsn, RELATIONS)}
    assert picture.keys() <= real.keys()
    for name, (is_view, columns) in picture.items():
        assert columns, name
        assert (is_view, columns - real[name][1]) == (real[name][0], set()), name
    assert {name for name, (is_view, _) in real.items() if is_view} <= picture.keys()
    rows = re.findall(r"^\| (`readings.*?) \|", manual("reference/tables"), re.MULTILINE)
    assert set(re.findall(r"\w+", " ".join(rows))) == picture.keys()
