"""`sink postgres install` offers a retention and compact history until the operator has chosen."""

import re
import stat

import pytest

from tests.cli.commands.tidegate import in_process
from tidegate_admin.install.server.layout import ServerLayout

INSTALL = ("sink", "postgres", "install", "--set=core=127.0.0.1:1", "--set=dsn=host=127.0.0.1")


@pytest.fixture(autouse=True)
def layout(tmp_path, monkeypatch):
    monkeypatch.setenv("TIDEGATE_ROOT", str(tmp_path))
    return ServerLayout(tmp_path)


def retention(sink):
    return [dict(sink.settings())[f"{kind}_retention_days"] for kind in ("events", "values", "hourly")]


@pytest.mark.parametrize("name", [(), ("--name=archive",)])
@pytest.mark.parametrize(("choice", "days"), [(0, [7, 90, None]), (1, [None, None, None])])
def test_the_offer_deletes_nothing_and_ends_when_one_of_its_commands_is_run(layout, name, choice, days):
    for _ in range(2):
        done = in_process(*INSTALL, *name)
        assert (done.exit_code, done.stdout, "will grow without limit" in done.stderr) == (0, "", True)
    (sink,) = map(layout.installation, layout.installed())
    assert retention(sink) == [None, None, None]
    command = re.findall(r"sudo tidegate (.*)", done.stderr)[choice]
    assert in_process(*command.split()).exit_code == 0
    assert "without limit" not in in_process(*INSTALL, *name, "--set=table=other").stderr
    assert retention(sink) == days
    assert stat.S_IMODE(sink.config.stat().st_mode) == 0o644


def test_an_operator_who_sets_a_retention_at_once_gets_no_offer():
    done = in_process(*INSTALL, "--set=events_retention_days=30")
    assert (done.exit_code, "without limit" in done.stderr) == (0, False)


@pytest.mark.parametrize("name", [(), ("--name=archive",)])
@pytest.mark.parametrize("choice", ["true", "false"])
def test_compact_history_is_recommended_while_it_is_unset(layout, name, choice):
    printed = in_process(*INSTALL, *name, "--set=table=plant").stderr
    (sink,) = map(layout.installation, layout.installed())
    assert ("a third of the space" in printed, dict(sink.settings())["compact_history"]) == (True, None)
    (command,) = re.findall(r"sudo tidegate (.*compact_history=)true", printed)
    printed = in_process(*f"{command}{choice}".split()).stderr
    assert ("compact history" in printed, "reports anything that prevents it" in printed) == (False, True)
    assert not re.search("compact history|applies compact_history", in_process(*INSTALL, *name).stderr)
    assert dict(sink.settings())["compact_history"] is (choice == "true")
    assert "compact history" in in_process(*command.split()).stderr
