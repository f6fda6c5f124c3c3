"""Tests what all commands share: -h, the layout of the help, --debug, and a closed stdout."""

import os
import re
import subprocess
import sys

import pytest

from tests.cli.commands.tidegate import in_process
from tests.support.homes import clean_environment
from tidegate_admin.trust.contexts.option_names import LOGIN_OPTIONS
from tidegate_cli.commands.framework import EXTRAS
from tidegate_cli.commands.reference import commands

COMMANDS = dict(commands())


def sections(*words):
    text = in_process(*words, "-h").stdout
    return dict(re.findall(r"^(\w[^:\n]*):\n((?:  .*\n|\n)+)", text, re.MULTILINE))


@pytest.mark.slow
def test_every_command_has_a_short_flag_for_its_help():
    for words in COMMANDS:
        short = in_process(*words[1:], "-h")
        assert (short.exit_code, short.stdout) == (0, in_process(*words[1:], "--help").stdout), words


@pytest.mark.parametrize("words", [["edge"], ["dev"], ["stream"], ["sink", "postgres"]])
def test_subcommands_come_before_options(words):
    assert list(sections(*words))[:2] == ["Commands", "Options"]


@pytest.mark.parametrize("words", [["stream", "list"], ["tail"], ["status"], ["sink", "postgres"]])
def test_the_login_options_come_last_in_a_section_of_their_own(words):
    found = sections(*words)
    assert list(found)[-2:] == ["Options", "Login options"]
    flags = set(re.findall(r"^  --([\w-]+)", found["Login options"], re.MULTILINE))
    assert flags == {name.replace("_", "-") for name in LOGIN_OPTIONS}


@pytest.mark.parametrize(
    ("one", "other"), [("server rebalance", "server add"), ("device password-file", "device passwd")]
)
def test_commands_that_sound_alike_name_each_other(one, other):
    for words, named in ((one, other), (other, one)):
        assert f"`tidegate {named}" in " ".join(in_process(*words.split(), "-h").stdout.split())


def test_every_command_that_does_something_takes_debug():
    for words, command in COMMANDS.items():
        if getattr(command, "invoke_without_command", True):
            assert [one.opts for one in command.params].count(["--debug"]) == 1, words


def test_the_table_of_extras_names_only_real_commands():
    assert {("tidegate", *name.split()) for name in EXTRAS} <= COMMANDS.keys()


def test_a_command_finishes_with_its_own_exit_code_when_nobody_reads_its_output(tmp_path):
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-m", "tidegate", "doctor", "edge", "--config", str(tmp_path / "missing.toml")]
    result = subprocess.run(command, stdout=writer, stderr=subprocess.PIPE, env=clean_environment(), check=False)
    os.close(writer)
    assert (result.returncode, b"Broken" in result.stderr) == (2, False)
