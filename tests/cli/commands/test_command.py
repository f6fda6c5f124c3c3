"""The command as a whole: help, versions, what it loads, how it fails."""

import importlib.metadata
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.commands.tidegate import tidegate
from tidegate_cli import commands as cli

COMMANDS = ("core", "bridge", "edge", "sim", "sink", "alarms", *cli.COMMANDS, "config")
HEAVY = (
    "aiosqlite",
    "confluent_kafka",
    "cramjam",
    "cryptography",
    "kio",
    "paho",
    "rich",
    "structlog",
    "textual",
    "tidegate_admin.settings.loading",
    "tidegate_devtools.demo",
    "tidegate_devtools.dev",
    "tidegate_admin.observe.doctor",
    "tidegate_bridge",
    "tidegate_core",
    "tidegate_edge",
    "tidegate_sim",
    "tidegate_wire.kafka",
    "tidegate_wire.mqtt",
)


@pytest.mark.parametrize("columns", ["60", "80"])
def test_help_says_what_tidegate_is_and_groups_every_command_with_its_whole_summary(
    columns: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", columns)
    result = tidegate("--help")
    assert (result.returncode, result.stderr) == (0, "")
    usage, opening, *_ = (" ".join(paragraph.split()) for paragraph in result.stdout.split("\n\n"))
    assert usage.startswith("Usage: tidegate")
    assert opening == "Tidegate is a store-and-forward gateway from MQTT to Kafka."
    sections = dict(re.findall(r"^(\w[^:\n]*):\n((?:  .*\n)+)", result.stdout, re.MULTILINE))
    del sections["Options"]
    assert [heading.split()[0] for heading in sections][:4] == ["Try", "Run", "Read", "Operate"]
    entries = re.findall(r"^  (\S+) +(.*(?:\n   .*)*)", "".join(sections.values()), re.MULTILINE)
    assert sorted(name for name, _ in entries) == sorted(COMMANDS)
    for name, summary in entries:
        assert re.fullmatch(r"[A-Z][^.]+\.", summary), f"the summary of {name} is not one whole sentence"


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments", [["--help"], ["--version"], ["tail", "--help"], ["verify", "--help"], ["doctor", "--help"]]
)
def test_help_loads_no_part_and_no_kafka_client(arguments: list[str]) -> None:
    script = (
        "import sys, tidegate_cli.commands\n"
        "try:\n    tidegate_cli.commands.main()\n"
        "except SystemExit as end:\n    assert not end.code, end.code\n"
        f"loaded = sorted(name for name in {HEAVY!r} if name in sys.modules)\n"
        "assert not loaded, loaded\n"
    )
    result = subprocess.run([sys.executable, "-c", script, *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def test_the_version_is_that_of_the_distribution() -> None:
    result = tidegate("--version")
    assert result.stdout == f"tidegate {importlib.metadata.version('tidegate')}\n"


def test_no_command_shows_the_help_and_is_a_usage_error() -> None:
    result = tidegate()
    assert result.returncode == 2
    assert "Try it:" in result.stdout + result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "nearest"),
    [
        (["tial"], "tail"),
        (["dotcor"], "doctor"),
        (["config", "explian"], "explain"),
        (["core", "--lisen", "x"], "--listen"),
        (["verify", "--ledgr", "x"], "--ledger"),
    ],
)
def test_a_slip_of_the_pen_is_answered_with_the_nearest(arguments: list[str], nearest: str) -> None:
    result = tidegate(*arguments)
    assert result.returncode == 2
    assert result.stdout == ""
    assert nearest in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ["core", "--node-id", "1"],
        ["bridge", "--core", "127.0.0.1:1"],
        ["edge", "--id", "a", "--uplink", "mqtt://127.0.0.1:1"],
    ],
    ids=lambda arguments: str(arguments[0]),
)
def test_a_part_starts_without_what_its_libraries_load_for_others(arguments: list[str], tmp_path: Path) -> None:
    script = (
        "import sys, tidegate_cli.commands\n"
        "try:\n    tidegate_cli.commands.main()\n"
        "except SystemExit as end:\n    assert end.code, 'an address of nobody was listened at'\n"
        "assert f'tidegate_{sys.argv[1]}.service' in sys.modules\n"
        "assert not {'rich', 'hypothesis', 'cryptography', 'tidegate_cli.commands.tail'} & set(sys.modules)\n"
    )
    arguments = [*arguments, "--listen", "192.0.2.1:1"]
    if "bridge" not in arguments:
        arguments += ["--data-dir", str(tmp_path)]
    result = subprocess.run([sys.executable, "-c", script, *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("command", ["core", "bridge", "edge"])
def test_a_missing_package_is_one_line_that_says_what_to_install(command: str) -> None:
    script = (
        "import sys, tidegate_cli.commands\n"
        "for name in ('kio', 'aiosqlite', 'paho', 'crc32c'):\n    sys.modules[name] = None\n"
        "tidegate_cli.commands.main()\n"
    )
    needed = {
        "core": ["--node-id", "1", "--data-dir", "unused"],
        "bridge": ["--listen", "127.0.0.1:0", "--core", "127.0.0.1:1"],
        "edge": ["--id", "a", "--data-dir", "unused", "--uplink", "mqtt://127.0.0.1:1"],
    }
    arguments = [command, *needed[command]]
    result = subprocess.run([sys.executable, "-c", script, *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 2, result.stderr
    assert result.stderr.count("\n") == 1
    assert f"pip install 'tidegate[{command}]'" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("command", ["dev", "demo"])
@pytest.mark.parametrize("package", ["aiosqlite", "re2"])
def test_a_local_gateway_names_a_components_missing_package_before_it_starts(tmp_path, command, package):
    (tmp_path / f"{package}.py").write_text(f"raise ModuleNotFoundError(name={package!r})")
    words = [sys.executable, "-c", "from tidegate_cli.commands import main; main()", command]
    env = os.environ | {"PYTHONPATH": str(tmp_path), "XDG_STATE_HOME": str(tmp_path)}
    result = subprocess.run(words, env=env, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr.count("\n")) == (2, 1), result.stderr
    assert "pip install 'tidegate[all]'" in result.stderr


@pytest.mark.parametrize(
    ("encoding", "printed"),
    [
        ("ascii", rb"\u00b0\u20ac\ud83d\ude00 \udcff"),
        ("ascii:surrogateescape", rb"\u00b0\u20ac\ud83d\ude00" + b" \xff"),
        ("latin-1", b"\xb0" + rb"\u20ac\ud83d\ude00 \udcff"),
        ("ascii:replace", b"??? ?"),
        ("utf-8:surrogateescape", "°€😀".encode() + b" \xff"),
    ],
)
def test_characters_that_stdout_cannot_encode_are_escaped_as_in_json(encoding, printed):
    text = "°€😀 \udcff"
    script = f"from tidegate_cli.commands.failures import prepare_stdout; prepare_stdout(); print({text!a}, end='')"
    env = os.environ | {"PYTHONIOENCODING": encoding}
    assert subprocess.check_output([sys.executable, "-c", script], env=env) == printed


def test_a_missing_kafka_client_is_said_by_the_command_and_by_the_import() -> None:
    hide = "import sys\nsys.modules['confluent_kafka'] = None\n"
    command = [sys.executable, "-c", hide + "from tidegate_cli.commands import main\nmain()"]
    result = subprocess.run(
        [*command, "tail", "telemetry", "--core", "127.0.0.1:1"], capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stderr.count("\n")) == (2, 1), result.stderr
    assert "pip install 'tidegate[sdk]'" in result.stderr
    result = subprocess.run(
        [sys.executable, "-c", hide + "from tidegate import Consumer"], capture_output=True, text=True, check=False
    )
    assert "pip install 'tidegate[sdk]'" in result.stderr.splitlines()[-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "error", "example"),
    [
        (["tial"], "error: no such command 'tial'. Did you mean 'tail'?", "`tidegate dev`"),
        (["tail"], "error: missing argument", "`tidegate tail events`"),
        (["site", "rename"], "error: missing argument", "`sudo tidegate site rename plant-7 mill`"),
        (["init"], "error: missing argument 'component'. Choose from: core, bridge, edge, sim", "`tidegate init edge`"),
        (["completion", "tcsh"], "error: invalid value for 'shell': 'tcsh' is not one of", "`tidegate completion bash"),
    ],
)
def test_words_that_are_no_call_are_answered_with_one_that_works(
    arguments: list[str], error: str, example: str
) -> None:
    result = tidegate(*arguments)
    assert result.returncode == 2
    assert result.stdout == ""
    said, hint = result.stderr.splitlines()
    assert said.startswith(error)
    assert hint.startswith(f"hint: for example {example}")
    assert hint.endswith("--help` shows the usage")
