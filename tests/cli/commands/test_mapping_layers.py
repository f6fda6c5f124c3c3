"""Inherited mappings on a real core: for today's readers, for a customer's, and for the programs of 0.6.0."""

import json
import os
import subprocess
import sys

import pytest

from tests.cli.commands.office import office, running
from tests.cli.commands.tidegate import tidegate
from tests.support.commits import V0_6_0
from tidegate.blocking import BlockingConsumer
from tidegate.values import values_of

__all__ = ["office", "running"]

pytestmark = pytest.mark.slow

READ = """
import json, logging, sys
from tidegate.blocking import BlockingConsumer
from tidegate.values import values_of
logging.basicConfig()
with BlockingConsumer("cold", core=sys.argv[1], start="earliest", until_end=True) as consumer:
    json.dump([value.number for event in consumer for value in values_of(event)], sys.stdout)
"""
MAIN = "from tidegate_cli.commands import main; main()"
BROAD = "mapping set 'freezers/+' --field 'c scale=0.1'"
NARROW = "mapping set freezers/7 --field 'c offset=0.5'"


@pytest.fixture(scope="module", autouse=True)
def _cold(running):
    running.run("stream create cold --partitions 1")
    for topic in ("freezers/7", "freezers/8"):
        running.produce("cold", b'{"c": -180}', topic=topic)


def numbers(**options):
    with BlockingConsumer("cold", start="earliest", until_end=True, **options) as consumer:
        return [value.number for event in consumer for value in values_of(event)]


def as_released(*arguments):
    environment = os.environ | {"PYTHONPATH": V0_6_0.python_path()}
    return subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, text=True, check=True)


def released_numbers(office):
    result = as_released("-c", READ, office.core.address)
    return json.loads(result.stdout), "is skipped" in result.stderr


def test_a_customer_gets_the_inherited_settings_and_the_commands_show_them(office):
    office.run(NARROW)
    office.run(BROAD)
    login = office.user("acme")
    office.run("acl add acme --allow read --stream cold")
    office.run("mapping set 'other/#' --ignore secret")
    assert numbers(core=office.core.address) == numbers(**login) == [-17.5, -18]
    assert "--field 'c offset=0.5' # inherits from the mapping freezers/+\n" in office.run("mapping list").stdout
    shown = office.run("mapping try --topic freezers/7").stdout
    assert "note: from the mapping freezers/+: --field 'c scale=0.1'" in shown
    hint = "the field 'c' still has scale from another entry; without=scale switches that off"
    assert hint in office.run("mapping set freezers/7 --field 'c scale= min='").stderr
    assert "still has" not in office.run("mapping set freezers/7 --field 'c scale= without=scale'").stderr
    shown = office.run("mapping try --topic freezers/7").stdout
    assert ("-179.5" in shown, "from the mapping" in shown) == (True, False)


def test_the_shipped_mappings_are_listed_without_a_gateway():
    assert "zigbee2mqtt/+/#" in tidegate("mapping", "list", "--shipped").stdout
    assert "missing option '--core'" in tidegate("mapping", "list").stderr


@pytest.mark.peer("git")
def test_a_reader_of_0_6_0_gets_the_same_numbers_or_reports_the_mapping(office):
    office.run(NARROW)
    assert released_numbers(office) == ([-179.5, -180], False)
    office.run(BROAD)
    assert released_numbers(office)[1]
    office.run("mapping remove 'freezers/+'")
    assert released_numbers(office) == ([-179.5, -180], False)


@pytest.mark.peer("git")
def test_the_mappings_of_0_6_0_keep_their_meaning_until_they_are_told_to_inherit(office, tmp_path):
    def released(*words):
        return as_released("-c", MAIN, "mapping", *words, "--core", office.core.address).stdout

    released("set", "freezers/+", "--field", "c scale=0.1")
    released("set", "freezers/7", "--field", "c offset=0.5")
    (old := tmp_path / "old.toml").write_text(released("list", "--toml"))
    (new := tmp_path / "new.toml").write_text(office.run("mapping list --toml").stdout)
    for line in (f"set --toml {old}", "set freezers/7 --ignore rssi", "remove freezers/7", f"set --toml {new}"):
        office.run(f"mapping {line}")
        assert numbers(core=office.core.address) == ([-18, -18] if "remove" in line else [-179.5, -18])
    assert released_numbers(office) == ([-179.5, -18], False)
    office.run("mapping set freezers/7 --inherit")
    assert numbers(core=office.core.address) == [-17.5, -18]
