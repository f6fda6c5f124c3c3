"""`tidegate init` writes a file, `tidegate config explain` says where each value comes from."""

import json
import re
import tomllib
from pathlib import Path
from typing import Any

import pytest

from tests.cli.commands.tidegate import tidegate
from tidegate_admin.components import COMPONENTS, Component
from tidegate_admin.settings.facts import plain
from tidegate_admin.settings.loading import load_settings
from tidegate_admin.settings.models import settings_model
from tidegate_admin.settings.template import config_template
from tidegate_edge.stream_settings import StreamSettings

EDGE = 'id = "plant-7"\nuplink = "mqtt://127.0.0.1:1884"\n\nlinger_ms = 20\n'

each_component = pytest.mark.parametrize("component", COMPONENTS, ids=lambda component: component.name)


def template(component: Component) -> str:
    return config_template(settings_model(component), component=component.name)


def load(component: Component, text: str, directory: Path) -> dict[str, Any]:
    file = directory / "component.toml"
    file.write_text(text)
    flags = {"core": "127.0.0.1:9092"} if component.name == "alarms" else {}  # as from a context
    loaded = load_settings(settings_model(component), component=component.name, flags=flags, environment={}, file=file)
    values: dict[str, Any] = plain(loaded.settings)
    return values


def uncommented(text: str) -> str:
    return "\n".join(
        line[1:] if line.startswith("#") and not line.startswith("# ") and line != "#" else line
        for line in text.split("\n")
    )


@each_component
def test_the_file_loads_as_it_is_written(component: Component, tmp_path: Path) -> None:
    model = settings_model(component)
    values = load(component, template(component), tmp_path)
    defaults = {name: info.get_default(call_default_factory=True) for name, info in model.model_fields.items()}
    given = set(tomllib.loads(template(component))) | {"core"}
    assert {name: values[name] for name in values.keys() - given} == {
        name: plain(defaults[name]) for name in defaults.keys() - given
    }


@each_component
def test_the_file_loads_with_everything_uncommented_and_names_every_setting(
    component: Component, tmp_path: Path
) -> None:
    text = uncommented(template(component))
    load(component, text, tmp_path)
    exclusive = {"bridge": {"broker"}, "alarms": {"core"}}.get(component.name, set())
    top = text.split("\n[[")[0]
    without_example = {line.split()[-3] for line in top.splitlines() if line.startswith("# Unset by default: ")}
    assert set(tomllib.loads(text)) | without_example | exclusive == set(settings_model(component).model_fields)


def test_the_file_of_an_edge_shows_every_setting_of_a_stream() -> None:
    component = next(component for component in COMPONENTS if component.name == "edge")
    (stream,) = tomllib.loads(uncommented(template(component)))["streams"]
    assert set(stream) == set(StreamSettings.model_fields)


def test_a_bridge_takes_the_broker_that_its_file_shows_instead_of_listen(tmp_path: Path) -> None:
    component = next(component for component in COMPONENTS if component.name == "bridge")
    text = template(component).replace('\nlisten = "', '\n# listen = "').replace("# Instead of listen: ", "")
    values = load(component, text, tmp_path)
    assert (values["listen"], values["broker"]) == (None, "mqtt://127.0.0.1:1883")


@each_component
def test_every_setting_is_described(component: Component) -> None:
    for name, field in settings_model(component).model_fields.items():
        assert field.description, f"{component.name}.{name}"


@pytest.mark.slow
def test_init_writes_a_file_and_never_over_another(tmp_path: Path) -> None:
    first = tidegate("init", "edge", cwd=tmp_path)
    assert (first.returncode, first.stdout) == (0, "")
    file = tmp_path / "edge.toml"
    assert "tidegate edge --config edge.toml" in first.stderr
    file.write_text("mine")
    second = tidegate("init", "edge", cwd=tmp_path)
    assert second.returncode == 2
    assert second.stderr.splitlines() == [
        "error: --output: edge.toml already exists",
        "hint: choose another file, or overwrite it with --force",
    ]
    assert file.read_text() == "mine"
    assert tidegate("init", "edge", "--force", cwd=tmp_path).returncode == 0
    assert 'id = "plant-7"' in file.read_text()


@pytest.mark.slow
def test_init_to_stdout_and_to_a_place_that_is_not_there(tmp_path: Path) -> None:
    assert tidegate("init", "core", "--output", "-", cwd=tmp_path).stdout == template(COMPONENTS[0])
    assert tidegate("init", "core", "--output", "etc/tidegate/core.toml", cwd=tmp_path).returncode == 0
    assert (tmp_path / "etc/tidegate/core.toml").read_text() == template(COMPONENTS[0])
    (tmp_path / "no").touch()
    result = tidegate("init", "core", "--output", "no/where.toml", cwd=tmp_path)
    assert result.returncode == 2
    assert result.stderr == "error: --output: no/where.toml: can't be written: Not a directory\n"


def explain(tmp_path: Path, *arguments: str, env: dict[str, str] | None = None) -> dict[str, Any]:
    result = tidegate("config", "explain", *arguments, "--json", env=env, cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    answer = json.loads(result.stdout)
    return {setting["name"]: setting for setting in answer["settings"]}


@pytest.mark.slow
def test_each_value_comes_with_where_it_is_from(tmp_path: Path) -> None:
    (tmp_path / "edge.toml").write_text(EDGE)
    env = {"TIDEGATE_EDGE_LISTEN": "127.0.0.1:1999"}
    options = ["--data-dir", "./data", "--uplink", "mqtt://ann:secret@broker"]
    settings = explain(tmp_path, "edge", "--config", "edge.toml", *options, env=env)
    shown = ("id", "listen", "data_dir", "uplink")
    assert {name: (settings[name]["value"], settings[name]["source"]) for name in shown} == {
        "uplink": ("mqtt://ann:***@broker:1883", "option --uplink"),
        "id": ("plant-7", "file edge.toml:1: id"),
        "listen": ("127.0.0.1:1999", "environment variable TIDEGATE_EDGE_LISTEN"),
        "data_dir": ("data", "option --data-dir"),
    }
    assert settings["linger_ms"]["source"] == "file edge.toml:4: linger_ms"
    assert settings["keepalive_s"] == {
        "name": "keepalive_s",
        "value": 45,
        "default": 45,
        "missing": False,
        "origin": "default",
        "source": "its default",
        "description": "The uplink's MQTT keep-alive, which determines how soon an idle uplink detects a link failure.",
        "unit": "seconds",
        "allowed": "an integer of at least 1 and of at most 240",
        "option": "--keepalive-s",
        "variable": "TIDEGATE_EDGE_KEEPALIVE_S",
    }


def test_the_file_may_be_named_by_the_environment(tmp_path: Path) -> None:
    (tmp_path / "edge.toml").write_text(EDGE)
    settings = explain(tmp_path, "edge", "--data-dir", "x", env={"TIDEGATE_EDGE_CONFIG": "edge.toml"})
    assert settings["id"]["origin"] == "file"


def test_for_people_each_setting_is_four_lines_without_colour_in_a_pipe(tmp_path: Path) -> None:
    (tmp_path / "edge.toml").write_text(EDGE)
    result = tidegate("config", "explain", "edge", "--config", "edge.toml", "--data-dir", "x", cwd=tmp_path)
    assert (result.returncode, result.stderr) == (0, "")
    assert "\x1b" not in result.stdout
    blocks = {block.split(" ", 1)[0]: block for block in result.stdout.strip().split("\n\n")}
    assert blocks["linger_ms"].splitlines() == [
        "linger_ms = 20  milliseconds",
        "    from file edge.toml:4: linger_ms",
        "    How long events wait for a batch to fill while another batch is in flight.",
        "    may be an integer of at least 0 and of at most 60000; --linger-ms, TIDEGATE_EDGE_LINGER_MS",
    ]
    assert set(blocks) == set(settings_model(COMPONENTS[2]).model_fields)


def test_mistakes_come_with_file_and_line_beside_what_is_right(tmp_path: Path) -> None:
    (tmp_path / "edge.toml").write_text(EDGE + 'lingerms = 5\nkeepalive_s = "often"\n')
    result = tidegate("config", "explain", "edge", "--config", "edge.toml", "--json", cwd=tmp_path)
    assert result.returncode == 2
    lines = [
        "edge.toml:5: lingerms is not a setting of edge; did you mean linger_ms?",
        (
            "edge: data_dir is missing: The directory that holds the event log; give --data-dir, "
            "TIDEGATE_EDGE_DATA_DIR,"
            " or data_dir in a --config file"
        ),
        (
            "edge.toml:6: keepalive_s: 'often' is not a duration; "
            "give a number of seconds, or one with a unit, such as 30s, 10m or 7d"
        ),
    ]
    assert sorted(result.stderr.splitlines()) == sorted(f"error: {line}" for line in lines)
    answer = json.loads(result.stdout)
    assert sorted(answer["mistakes"]) == sorted(lines)
    settings = {setting["name"]: setting for setting in answer["settings"]}
    assert settings["id"]["value"] == "plant-7"
    assert settings["data_dir"]["missing"]


def test_the_simulators_own_json_switch_gives_way_to_that_of_explain(tmp_path: Path) -> None:
    settings = explain(tmp_path, "sim", "--target", "mqtt://127.0.0.1:1883")
    assert settings["as_json"]["origin"] == "default"


def test_an_unknown_part_is_answered_with_the_nearest() -> None:
    result = tidegate("config", "explain", "egde")
    assert result.returncode == 2
    assert "edge" in result.stderr


def test_a_list_given_several_times_has_all_its_items(tmp_path):
    settings = explain(tmp_path, "bridge", "--listen", "127.0.0.1:0", "--core", "a:1,b:2", "--core", "c:3")
    assert settings["core"]["value"] == ["a:1", "b:2", "c:3"]
    assert settings["streams"]["origin"] == "default"


@pytest.mark.slow
def test_a_command_looks_at_every_core_that_it_is_given():
    result = tidegate("server", "quorum", "describe", "--core", "127.0.0.1:first", "--core", "127.0.0.1:second")
    assert result.returncode == 2
    assert "first" in result.stderr


@each_component
def test_names_end_in_their_unit_and_then_in_their_bound(component):
    odd = re.compile(r"_(min|max)_|_seconds?(_|$)|_every$|inflight|keep_alive")
    assert [name for name in settings_model(component).model_fields if odd.search(name)] == []
