"""Several sinks of one kind on a machine. tests/e2e/test_server_restore.py runs two through a backup and a restore."""

import pytest

from tests.cli.commands.tidegate import in_process
from tidegate_admin.install.server.layout import ServerLayout


@pytest.fixture(autouse=True)
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("TIDEGATE_ROOT", str(tmp_path))
    return tmp_path


def install(*words):
    return in_process("sink", "postgres", "install", "--set=core=127.0.0.1:1", "--set=dsn=host=127.0.0.1", *words)


def test_a_named_sink_shares_no_file_with_the_first_and_is_removed_alone(root):
    password = root / "home/alice/password"
    password.parent.mkdir(parents=True)
    for text, words in (("first", ()), ("second", ("--name=archive", "--set=table=archive"))):
        password.write_text(text)
        assert install(f"--set=dsn_password_file={password}", *words).exit_code == 0
    layout = ServerLayout(root)
    first, second = map(layout.installation, layout.installed())
    assert [one.settings().dsn_password_file.read_text() for one in (first, second)] == ["first", "second"]
    assert "\nStateDirectory=tidegate/sink-postgres_archive\n" in second.unit.read_text()
    assert "the installed names are archive" in in_process("doctor", "sink-postgres", "--name=other").stderr
    assert in_process("sink", "postgres", "uninstall", "--name=archive").exit_code == 0
    assert layout.installed() == ["sink-postgres"]


def test_a_unit_that_the_operator_copied_is_left_alone(root):
    install()
    unit = ServerLayout(root).installation("sink-postgres").unit
    unit.with_stem("tidegate-sink-postgres_own").write_text(unit.read_text())
    assert ServerLayout(root).installed() == ["sink-postgres"]


def test_a_second_sink_for_the_same_table_is_refused_unless_it_is_a_standby(root):
    install("--set=group=both")
    assert "tidegate-sink-postgres already copies" in install("--name=second").stderr
    assert list(root.rglob("*second*")) == []
    assert install("--name=second", "--set=group=both").exit_code == 0


@pytest.mark.parametrize("name", ["", "../core", "a-b", "a.b", "Archive", "a\n", "a" * 25])
def test_an_invalid_name_is_refused(root, name):
    done = install("--name", name)
    assert (done.exit_code, "can't be the name of a sink" in done.stderr) == (2, True)
    assert not (root / "etc").exists()
