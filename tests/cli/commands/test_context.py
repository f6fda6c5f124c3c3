"""Saved contexts: how they are managed, which one a command uses, and where their credentials go."""

import json
import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.cli.commands.tidegate import in_process, tidegate
from tests.support.certificates import Authority, tls_options
from tests.support.homes import private_home
from tests.support.machines import is_quoted, steps_of
from tests.support.markdown import manual, programs_of
from tests.support.processes import TidegatePart
from tidegate_admin.trust.contexts import store as contexts
from tidegate_admin.trust.contexts.running_dev import RunningCore, announced, default_data_dir
from tidegate_admin.trust.contexts.store import Context, ContextFile
from tidegate_devtools.local import topology
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.errors import ConfigError

pytestmark = pytest.mark.usefixtures("home")


@pytest.fixture
def home(tmp_path, monkeypatch):
    for name, value in private_home(tmp_path).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("ca") / "pki")


@pytest.fixture(scope="module")
def admin(authority):
    return authority.identity("admin", role="admin")


@pytest.fixture
def prod(authority, admin):
    login = {"tls_certificate": admin.certificate, "tls_key": admin.key, "tls_authorities": admin.authorities}
    login = {name: str(path) for name, path in login.items()}
    context = Context(name="prod", core="127.0.0.1:1,localhost:2", login=login, ca_dir=authority.directory)
    ContextFile.of_machine().save(context, use=True)
    return context


def ok(*words, typed=""):
    result = in_process(*words, typed=typed)
    assert result.exit_code == 0, result.output
    return result.stdout


def refused(*words, typed=""):
    result = in_process(*words, typed=typed)
    assert result.exit_code == 2, result.output
    return result.stderr


def running_dev(directory, port=19_092):
    directory.mkdir(parents=True, exist_ok=True)
    return announced(directory, RunningCore(f"127.0.0.1:{port}", {}))


@pytest.fixture
def dev():
    with running_dev(default_data_dir()):
        yield


def test_contexts_are_added_listed_chosen_and_removed():
    ok("context", "add", "lab", "--core", "127.0.0.1:1")
    ok("context", "add", "gw.example.com", "--core", "127.0.0.1:2", "--core", "127.0.0.1:3")
    assert [line.split()[:2] for line in ok("context", "list").splitlines()[1:]] == [
        ["gw.example.com", "127.0.0.1:2,127.0.0.1:3"],
        ["*", "lab"],
    ]
    ok("context", "add", "lab", "--core", "127.0.0.1:1")
    assert "--force" in refused("context", "add", "lab", "--core", "127.0.0.1:4")
    ok("context", "use", "gw.example.com")
    assert json.loads(ok("context", "show", "--json"))["core"] == "127.0.0.1:2,127.0.0.1:3"
    assert "did you mean lab?" in refused("context", "use", "lap")
    ok("context", "remove", "gw.example.com")
    assert contexts.find() is None, "commands must not move on to another cluster"
    assert list(contexts.visible().contexts) == ["lab"]


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["../x", "--core", "127.0.0.1:1"], "is not a context name"),
        (["dev", "--core", "127.0.0.1:1"], "is reserved"),
        (["x", "--core", "127.0.0.1"], "is not HOST:PORT"),
        (["x", "--core", "127.0.0.1:1", "--dir", "nowhere"], "does not exist"),
        (["x", "--core", "127.0.0.1:1", "--sasl-username", "u", "--sasl-password-file", "nothing"], "can't be read"),
    ],
)
def test_a_context_that_cannot_work_is_not_saved(words, error):
    assert error in refused("context", "add", *words)
    assert contexts.visible().contexts == {}


def test_a_properties_file_gives_the_addresses_and_its_path_is_saved_whole():
    Path("c.properties").write_text("bootstrap.servers=127.0.0.1:7\n")
    ok("context", "add", "kafka", "--client-properties", "c.properties")
    login = {"client_properties": str(Path("c.properties").absolute())}
    assert contexts.find() == Context(name="kafka", core="127.0.0.1:7", login=login)


@pytest.mark.slow
@settings(max_examples=30)
@given(text=st.text(st.characters(codec="utf-8", exclude_characters="\0")))
def test_any_text_is_read_back(text):
    context = Context(name="a.b", core="[::1]:1", login={"sasl_username": text})
    ContextFile.of_user().save(context, use=True)
    assert contexts.find() == context


def test_the_order_in_which_a_context_is_chosen(dev, monkeypatch):
    assert contexts.find().name == "dev"
    for file, name in [(ContextFile.of_machine(), "machine"), (ContextFile.of_user(), "own")]:
        file.save(Context(name=name, core="127.0.0.1:1"), use=True)
        assert contexts.find().name == name
    monkeypatch.setenv("TIDEGATE_CONTEXT", "machine")
    assert contexts.find().name == "machine"
    assert contexts.find("dev").core == "127.0.0.1:19092"


def test_a_dead_dev_is_not_found_and_no_other_cluster_takes_its_place(prod):
    default_data_dir().mkdir(parents=True)
    program = (
        "from tidegate_admin.trust.contexts.running_dev import *\n"
        "with announced(default_data_dir(), RunningCore('127.0.0.1:1', {})): input('running\\n')"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"running\n"
        ok("context", "use", "dev")
        process.kill()
    result = in_process("cluster", "health")
    assert (result.exit_code, "`tidegate dev` is not running" in result.stderr) == (3, True)
    ok("context", "remove", "dev")
    assert contexts.visible().contexts == {"prod": prod}


def test_a_dev_in_another_directory_is_found_while_it_runs(tmp_path, monkeypatch):
    with running_dev(tmp_path / "other", port=7):
        assert contexts.find().core == "127.0.0.1:7"
        with monkeypatch.context() as patch:
            patch.setenv("TIDEGATE_DEV_DATA_DIR", str(tmp_path / "third"))
            assert contexts.find() is None
    assert contexts.find() is None


@pytest.mark.parametrize("name", [None, "prod"])
@pytest.mark.parametrize("core", ["127.0.0.1:9", "127.0.0.1:1,127.0.0.1:9", "localhost:1", "nonsense", ""])
def test_credentials_are_not_sent_to_another_cluster(prod, core, name):
    assert contexts.complete(core, {}, name) == (None, {})
    assert contexts.complete("LOCALHOST:2", {}, name) == (prod, prod.login)


def test_given_options_win_and_are_not_mixed_with_the_saved_identity(prod):
    user = {"sasl_username": "ann"}
    assert contexts.complete(None, user, None)[1] == user | {"tls_authorities": prod.login["tls_authorities"]}
    assert contexts.complete(None, {"client_properties": "f"}, None)[1] == {"client_properties": "f"}
    assert contexts.complete(None, {"tls_authorities": "ca"}, None)[1] == prod.login | {"tls_authorities": "ca"}
    assert contexts.complete(prod.core, user, None) == (None, user)


@pytest.mark.parametrize(
    "text",
    ["[", "current = 1", "x = 1", "contexts = 1", "[contexts.a]", "[contexts.a]\ncore = 1", 'contexts.a.core = "h"'],
)
def test_a_damaged_file_is_named_and_kept_and_does_not_block_flags(text):
    file = ContextFile.of_user().path
    file.parent.mkdir(parents=True)
    file.write_text(text)
    assert str(file) in refused("context", "add", "lab", "--core", "127.0.0.1:1")
    assert file.read_text() == text
    assert contexts.complete("127.0.0.1:1", {}, None) == (None, {})


def test_a_user_who_may_not_read_the_key_is_told_how_to_get_a_copy(tmp_path):
    (tmp_path / "key").touch(mode=0)
    context = Context(name="gw", core="127.0.0.1:1", login={"tls_key": str(tmp_path / "key")})
    user = os.geteuid()
    os.seteuid(user or 65_534)
    try:
        with pytest.raises(ConfigError, match="you may not read") as raised:
            context.completed({})
    finally:
        os.seteuid(user)
    assert "`sudo tidegate context export gw | tidegate context import`" in raised.value.hint


def test_an_import_is_a_private_copy_without_the_key_of_the_ca(prod, authority):
    exported = ok("context", "export")
    assert (authority.directory / "authority.key").read_text().splitlines()[1] not in exported
    for _ in range(2):
        ok("context", "import", typed=exported)
    key = Path(contexts.find().login["tls_key"])
    assert key.is_relative_to(ContextFile.of_user().path.parent)
    assert (key.read_text(), stat.S_IMODE(key.stat().st_mode)) == (Path(prod.login["tls_key"]).read_text(), 0o600)
    assert "another cluster" in refused("context", "import", typed=exported.replace(prod.core, "127.0.0.1:9"))
    for broken in ("", exported[:-20], "[]", exported.replace('"prod"', '"../x"')):
        refused("context", "import", typed=broken)
    ok("context", "remove", "prod")
    assert not key.exists()
    assert contexts.find() == prod
    assert "--system" in refused("context", "remove", "prod")


def test_an_import_brings_the_files_that_a_properties_file_names(authority):
    shutil.copy(authority.certificate, "ca.pem")
    Path("c.properties").write_text("bootstrap.servers=127.0.0.1:7\nsecurity.protocol=SSL\nssl.ca.location=ca.pem\n")
    ok("context", "add", "kafka", "--client-properties", "c.properties")
    exported = ok("context", "export")
    Path("ca.pem").unlink()
    refused("context", "import", typed=exported.replace("client_file_", "../client_file_"))
    ok("context", "import", "--name", "copy", typed=exported)
    assert Login.from_settings(contexts.find("copy").login).believed.certificates() == authority.certificate.read_text()


def test_the_password_in_the_environment_wins(monkeypatch):
    context = Context(name="a", core="127.0.0.1:1", login={"sasl_username": "ann", "sasl_password_file": "/none"})
    monkeypatch.setenv("TIDEGATE_SASL_PASSWORD", "hers")
    assert Login.from_settings(context.completed({})).secret() == "hers"


def test_the_folder_of_the_ca_comes_from_the_flag_then_pki_then_the_context(prod):
    ok("pki", "issue", "first")
    assert (prod.ca_dir / "first.crt").exists()
    Authority(Path("pki"))
    ok("pki", "issue", "second")
    ok("pki", "issue", "third", "--context", "prod")
    shutil.copytree("pki", "copy")
    ok("pki", "issue", "fourth", "--dir", "copy", "--context", "prod")
    assert all(path.exists() for path in (Path("pki/second.crt"), prod.ca_dir / "third.crt", Path("copy/fourth.crt")))
    assert "needs --core" in refused("site", "remove", "second", "--delete-events", "events")


@pytest.mark.slow
def test_a_sink_takes_the_context_unless_its_settings_name_another_cluster(prod):
    def explained(*words):
        answer = tidegate("config", "explain", "sink-parquet", "--to", "out", "--json", *words)
        return {one["name"]: one["value"] for one in json.loads(answer.stdout)["settings"]}

    saved = explained()
    assert (saved["core"], saved["tls_key"]) == (prod.core.split(","), prod.login["tls_key"])
    assert explained("--core", "127.0.0.1:9")["tls_key"] is None


@pytest.mark.slow
def test_the_page_works_as_printed(prod):
    for block in programs_of(manual("operate/contexts"), "console"):
        for step in steps_of(block):
            printed = ""
            for command in step.command.split(" | "):
                result = in_process(*command.removeprefix("sudo ").split()[1:], typed=printed)
                printed = result.output
            assert (result.exit_code, is_quoted(step.quoted, printed)) == (0, True), printed


@pytest.mark.slow
def test_commands_reach_a_core_with_tls_without_any_option(authority, admin, tmp_path):
    node = authority.identity("core-1", role="node")
    with TidegatePart([*topology.core_node(1, "127.0.0.1:0", tmp_path / "data"), *tls_options(node)], tmp_path) as core:
        ok("context", "add", "gw", "--core", core.wait_ready()["listen"], *tls_options(admin))
        assert ok("cluster", "health").endswith("healthy\n")
        assert "1 node" in ok("version", "--all")
        findings = json.loads(in_process("doctor", "--json").stdout)["findings"]
        assert {one["verdict"] for one in findings if one["check"].startswith("core")} == {"ok"}
