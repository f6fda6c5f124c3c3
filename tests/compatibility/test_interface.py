"""What the latest release documents still exists, and the check notices when a part of it goes."""

import dataclasses
import tomllib

import psycopg
import pytest

import tidegate.errors
from tests.compatibility import interface
from tests.compatibility.documented import FILE, breaks, derive_list, documented, read_list
from tests.support.commits import CHECKOUT, RELEASES
from tests.support.postgres import Postgres
from tidegate import Consumer, Event
from tidegate_admin.components import COMPONENTS
from tidegate_admin.settings import facts
from tidegate_admin.settings.shapes import nested_model
from tidegate_bridge import metrics
from tidegate_cli import commands
from tidegate_cli.commands import stream
from tidegate_edge.settings import EdgeSettings

INTENDED = tomllib.loads((CHECKOUT / "tests/compatibility/intended_breaks.toml").read_text("utf-8"))


def broken(kind, current):
    """Compare `current` with the documented subjects that begin with `kind`. Intended breaks are left out."""
    released = {subject: words for subject, words in read_list().items() if subject.startswith(kind)}
    assert released
    return sorted(set(breaks(released, current)).difference(*INTENDED.values()))


@pytest.fixture(scope="module")
def postgres():
    with Postgres("-c", "fsync=off") as server:
        yield server


@pytest.fixture
def database(postgres):
    interface.create_tables(dsn := postgres.new_database())
    with psycopg.connect(dsn) as connection:
        yield connection


@pytest.mark.parametrize(
    ("kind", "describe"),
    [
        ("python", interface.python_names),
        ("metric", interface.metrics),
        pytest.param("command", interface.commands, marks=pytest.mark.slow),
        pytest.param("setting", interface.settings, marks=pytest.mark.slow),
    ],
)
def test_all_that_a_release_offered_still_exists(kind, describe):
    assert broken(kind, describe()) == []


@pytest.mark.peer("postgres")
def test_all_released_sql_still_exists(database):
    assert broken("sql", interface.sql(database)) == []


def test_the_changelog_names_each_intended_break():
    changelog = (CHECKOUT / "CHANGELOG.md").read_text("utf-8")
    assert [words for words in INTENDED if words not in changelog] == []


def test_every_component_is_described():
    assert interface.COMPONENTS == {one.name: one.package for one in COMPONENTS}  # noqa: SIM300


def test_a_new_release_needs_a_new_list():
    with pytest.raises(LookupError, match="is not the list of release 99"):
        read_list(dataclasses.replace(RELEASES[-1], name="99.0.0"))


@pytest.mark.long
@pytest.mark.peer("postgres")
def test_the_list_matches_the_code_and_the_manual_of_the_release(postgres):
    assert FILE.read_text("utf-8") == derive_list(postgres)


def test_only_what_a_manual_shows_is_listed():
    described = {
        "python tidegate.Table": {".changed", ".inner"},
        "python tidegate.Table()": {"!stream", "key=", "secret=", "secret=1"},
        "python tidegate.Table.items": {"sync"},
        "python tidegate.Table.refresh": {"sync"},
        "python tidegate.Other": {".changed"},
        "metric shown_total": {"is:counter"},
        "metric hidden_total": {"is:counter"},
        "sql table readings": {"edge:text"},
        "sql table readings_inner": {"edge:text"},
        "sql function readings_inner()": set(),
    }
    page = "`Table(key=)` has `changed` and `items()`, and is no Other. `shown_total` counts the rows of `readings`."
    assert documented(described, {"page.md": page, "another.md": "`inner`, `refresh` and `secret`"}) == {
        "python tidegate.Table": {".changed"},
        "python tidegate.Table()": {"!stream", "key="},
        "python tidegate.Table.items": {"sync"},
        "metric shown_total": {"is:counter"},
        "sql table readings": {"edge:text"},
    }


def test_a_changed_python_name_is_noticed(monkeypatch):
    monkeypatch.delattr(tidegate.errors, "PayloadError")
    monkeypatch.delattr(Event, "json")
    monkeypatch.delattr(Consumer, "positions")
    monkeypatch.delattr(Consumer, "__aiter__")
    monkeypatch.setattr(Consumer, "seek", lambda self, position, where: None)
    monkeypatch.setitem(Consumer.__init__.__kwdefaults__, "until_end", True)
    assert broken("python", interface.python_names()) == [
        "python tidegate.Consumer has lost .__aiter__",
        "python tidegate.Consumer has lost .positions",
        "python tidegate.Consumer() has lost until_end=False",
        "python tidegate.Consumer.seek has lost 0:partition",
        "python tidegate.Consumer.seek has lost 1:position",
        "python tidegate.Consumer.seek has lost async",
        "python tidegate.Consumer.seek has lost partition=",
        "python tidegate.Consumer.seek now requires where",
        "python tidegate.Event.json is gone",
        "python tidegate.errors.PayloadError is gone",
    ]


@pytest.mark.slow
def test_a_changed_command_is_noticed(monkeypatch):
    def list_streams(pattern: str):
        """It has an argument in place of the options."""

    monkeypatch.setattr(commands, "COMMANDS", {key: row for key, row in commands.COMMANDS.items() if key != "tail"})
    monkeypatch.setattr(stream, "_list", list_streams)
    assert set(broken("command", interface.commands())) >= {
        "command tidegate tail is gone",
        "command tidegate stream list has lost --all",
        "command tidegate stream list has lost $TIDEGATE_SASL_USERNAME",
        "command tidegate stream list now requires 0",
    }


@pytest.mark.slow
def test_a_changed_setting_is_noticed(monkeypatch):
    policy = nested_model(EdgeSettings.model_fields["streams"])
    fields = {name: field for name, field in policy.model_fields.items() if name != "priority"}
    monkeypatch.setattr(policy, "model_fields", fields)
    monkeypatch.setattr(facts, "variable_for", lambda _, name: name.upper())
    assert set(broken("setting", interface.settings(["core", "edge"]))) >= {
        "settings edge.streams has lost priority",
        "setting core listen has lost $TIDEGATE_CORE_LISTEN",
    }


def test_a_changed_metric_is_noticed(monkeypatch):
    changed = dataclasses.replace(metrics.EDGE_ONLINE, kind=metrics.BATCHES.kind, labels=("site",))
    others = [one for one in metrics.METRICS if one not in (metrics.BATCHES, metrics.EDGE_ONLINE)]
    monkeypatch.setattr(metrics, "METRICS", [changed, *others])
    assert broken("metric", interface.metrics()) == [
        "metric tidegate_bridge_batches_total is gone",
        "metric tidegate_bridge_edge_online has lost edge",
        "metric tidegate_bridge_edge_online has lost is:gauge",
    ]


@pytest.mark.peer("postgres")
def test_changed_sql_is_noticed(database):
    database.execute("ALTER TABLE readings_state RENAME TO an_internal_table")
    database.execute("ALTER TABLE readings_last RENAME TO another_table")
    database.execute("ALTER VIEW readings_current RENAME TO another_view")
    database.execute("ALTER TABLE readings RENAME device TO sensor")
    assert broken("sql", interface.sql(database)) == [
        "sql table readings has lost device:text",
        "sql table readings_last is gone",
        "sql view readings_current is gone",
    ]
