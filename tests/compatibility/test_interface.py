"""The public interface of every release still exists, and the check notices when a part of it goes."""

import dataclasses
import tomllib

import psycopg
import pytest

import tidegate.errors
from tests.compatibility import interface
from tests.compatibility.lists import breaks, derive_lists, file_of, read_list
from tests.support.commits import CHECKOUT, RELEASES, V0_4_0
from tests.support.postgres import Postgres
from tidegate import Consumer, Event
from tidegate_admin.components import COMPONENTS
from tidegate_admin.settings import facts
from tidegate_admin.settings.shapes import nested_model
from tidegate_bridge import metrics
from tidegate_cli import commands
from tidegate_cli.commands import stream
from tidegate_core.settings import CoreSettings
from tidegate_edge.settings import EdgeSettings

INTENDED = tomllib.loads((CHECKOUT / "tests/compatibility/intended_breaks.toml").read_text("utf-8"))


def broken(kind, current):
    """Compare `current` with those subjects of all releases that begin with `kind`. Intended breaks are left out."""
    lists = [{key: words for key, words in read_list(one).items() if key.startswith(kind)} for one in RELEASES]
    assert any(lists)
    found = {problem for released in lists for problem in breaks(released, current)}
    return sorted(found.difference(*INTENDED.values()))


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


def test_a_release_without_a_list_fails():
    with pytest.raises(LookupError, match="has no list"):
        read_list(dataclasses.replace(RELEASES[-1], name="99.0.0"))


@pytest.mark.long
@pytest.mark.peer("postgres")
def test_the_lists_match_the_code_of_the_releases(postgres):
    for release, text in derive_lists(postgres):
        assert file_of(release).read_text("utf-8") == text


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
        "python tidegate.Consumer has lost until_end=False",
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
    monkeypatch.setattr(CoreSettings.model_fields["heartbeat_interval_ms"], "validation_alias", None)
    monkeypatch.setattr(facts, "variable_for", lambda _, name: name.upper())
    assert set(broken("setting", interface.settings(["core", "edge"]))) >= {
        "settings edge.streams has lost priority",
        "settings core has lost heartbeat_ms",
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
    function = min(subject for subject in read_list(V0_4_0) if subject.startswith("sql function"))
    database.execute(f"ALTER {function.removeprefix('sql')} RENAME TO another_function")
    database.execute("ALTER TABLE readings_offsets RENAME TO another_table")
    database.execute("ALTER VIEW readings_current RENAME TO another_view")
    database.execute("ALTER TABLE readings RENAME device TO sensor")
    assert broken("sql", interface.sql(database)) == [
        f"{function} is gone",
        "sql table readings has lost device:text",
        "sql table readings_offsets is gone",
        "sql view readings_current is gone",
    ]
