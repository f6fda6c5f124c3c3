"""`tidegate manual` finds a section by its words, and by the name that an earlier release gave it."""

import ast
import re
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.cli.commands.tidegate import in_process
from tests.support.commits import CHECKOUT, V0_4_0, V0_6_0, every_release
from tests.support.markdown import anchors_of
from tidegate_admin import manual
from tidegate_admin.manual import pages, read_page, sections, split_page
from tidegate_admin.manual_search import search

PAGES = {
    "pumps": "# Pumps\n\nA pump lifts water.\n\n## Start a pump\n\nPress it.\n\n## Limits\n\nIt lifts 9 m.\n",
    "valves": (
        "# Valves\n\nSee [the other page](pumps.md#secret).\n\n"
        "## Close a valve\n\nTurn it.\nIt stops the water, and then a pump can't start.\n\n"
        "```sh\n# not a heading\nvalve --shut_off_s 3\n```\n\n"
        "### By hand\n\nUse a wrench.\n\n## Limits\n\nIt shuts.\nIt is off for 3 s.\n\n## Limits\n\nIt leaks.\n"
    ),
    "tanks": "# Fill a tank\n\nOpen the inlet.\n\n## Drain it\n\nOpen the outlet.\n",
    "development/tanks": "# Tanks\n\n## Drain\n\nOpen the outlet.\n",
}
SECTIONS = [section for name, text in PAGES.items() for section in split_page(name, text)]


def found(text):
    return [match.reference for match in search(SECTIONS, text).matches]


@pytest.mark.parametrize(
    ("text", "best"),
    [
        ("How do I start a pump?", "pumps#start-a-pump"),
        ("CLOSING valves", "valves#close-a-valve"),
        ("water wrench", "valves#by-hand"),
        ("leaks", "valves#limits-1"),
        ("inlet", "tanks"),
        ("outlet", "tanks#drain-it"),
    ],
)
def test_the_best_section_comes_first(text, best):
    assert found(text)[0] == best


def test_a_match_has_the_line_with_most_of_the_words():
    assert search(SECTIONS, "it stops").matches[0].line == "It stops the water, and then a pump can't start."


def test_the_parts_of_a_name_must_stand_together_and_the_target_of_a_link_is_no_text():
    assert (found("--shut-off-s"), found("secret")) == (["valves#close-a-valve"], [])


@pytest.mark.parametrize("text", ["wren*", "wr.nch", "body:wrench", "", '"', ".*"])
def test_words_are_no_patterns(text):
    assert found(text) == []


@given(st.lists(st.text(st.characters()) | st.sampled_from(["NOT", "AND", "NEAR(", '"', "^", "-", "\udcff"])))
def test_no_further_word_hides_a_match(words):
    assert "valves#by-hand" in found(" ".join([*words, "wrench", *words]))


def test_every_section_of_the_manual_has_the_anchor_that_a_link_to_it_has():
    anchors = {}
    for section in sections():
        anchors.setdefault(pages()[section.page], set()).add(section.anchor)
    assert anchors == {
        file: anchors_of(file.read_text("utf-8")) if file.suffix == ".md" else {""} for file in pages().values()
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("question", "answer"),
    [
        ("how do I add a site?", "tidegate site add"),
        ("how do I restore a backup", "tidegate server restore"),
        ("change a device's password", "tidegate device passwd"),
        ("send a command to a device", "tidegate command send"),
        ("which ports must be open in the firewall", "8883"),
        ("read events in python", "import tidegate|from tidegate"),
        ("uninstall", "apt (purge|remove)"),
        ("TidegateBatchesRefused", "batch_refused"),
    ],
)
def test_one_of_the_first_results_answers_a_newcomers_question(question, answer):
    done = in_process("manual", "--search", *question.split())
    printed = [in_process("manual", result) for result in done.stdout.splitlines()[::2]]
    assert {one.exit_code for one in (done, *printed)} == {0}
    assert any(re.search(answer, one.stdout) for one in printed[:5]), done.stdout


@pytest.fixture
def small_manual(tmp_path, monkeypatch):
    files = {name: tmp_path / f"{number}.md" for number, name in enumerate(PAGES)}
    for name, file in files.items():
        file.write_text(PAGES[name])
    files["examples/level.py"] = tmp_path / "level.py"
    files["examples/level.py"].write_text("# Drain it\nprint(gauge)\n")
    files["README"] = tmp_path / "README.md"
    files["README"].write_text("# Contents\n\n- [Tanks](tanks.md): store rainwater.\n")
    monkeypatch.setattr(manual, "pages", lambda: files)
    return files


@pytest.mark.usefixtures("small_manual")
def test_a_page_is_found_by_its_line_in_the_table_of_contents():
    assert search(manual.sections(), "rainwater").matches[0].reference == "tanks"


@pytest.mark.usefixtures("small_manual")
def test_the_command_prints_each_result_with_its_line_and_names_the_words_that_it_has_not_found():
    done = in_process("manual", "--search", "gauge", "zebra")
    assert (done.exit_code, done.stdout) == (0, "examples/level.py\n    print(gauge)\n")
    assert done.stderr == "note: no page contains 'zebra'\n"


@pytest.mark.usefixtures("small_manual")
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--search", "zebra"], "nothing in the manual matches 'zebra'"),
        (["--search", ""], "nothing in the manual matches ''"),
        (["--search", "pump", "--path"], "--path can't be used with --search"),
        (["leaking/pipe"], "`tidegate manual --search 'leaking pipe'`"),
        (["leaking", "pipe"], "`tidegate manual --search 'leaking pipe'`"),
        (["pumps#stop-it"], "it has pumps, start-a-pump, limits. `tidegate manual --search 'stop it'`"),
        (["tanks#limits"], "did you mean pumps#limits or valves#limits?"),
        (["gone#by-hand"], "has no page 'gone'"),
    ],
)
def test_a_request_without_an_answer_says_what_to_try(arguments, message):
    done = in_process("manual", *arguments)
    assert (done.exit_code, done.stdout) == (2, "")
    assert message in done.stderr


def test_a_heading_that_has_moved_is_found_on_its_new_page(small_manual):
    assert read_page("pumps#by-hand") == "### By hand\n\nUse a wrench.\n\n"
    assert read_page("pumps#fill-a-tank") == PAGES["tanks"]
    assert read_page("pumps#drain-it") == "## Drain it\n\nOpen the outlet.\n", "an example's comment is no heading"
    assert "9 m" in read_page("pumps#limits")
    assert in_process("manual", "pumps#by-hand", "--path").stdout == f"{small_manual['valves']}\n"


def texts_of(commit):
    """Yield what the programs and the alert rules of a commit may show, if it mentions the manual."""
    git = ["git", "-C", CHECKOUT]
    places = ["*/tidegate*/*.py", "docs/prometheus", "docs/grafana", "packaging/systemd", "packaging/debian"]
    for name in subprocess.check_output([*git, "grep", "-l", "manual", commit, "--", *places], text=True).split():
        text = subprocess.check_output([*git, "show", name], encoding="utf-8")
        if name.endswith(".py"):
            yield from (str(node.value) for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Constant))
        else:
            yield text


@pytest.mark.slow
@every_release(since=V0_4_0, is_cheap=True)  # the first one with `tidegate manual`
def test_every_page_and_heading_that_a_release_names_is_still_found(release):
    pattern = r"tidegate\s+manual\s+(?!tidegate|PAGE)(\w(?:\.?[\w/#-])*)"
    named = {name for text in texts_of(release.commit) for name in re.findall(pattern, text)}
    known = "sites/commands#send-a-setpoint" if release >= V0_6_0 else "install/by-hand#close-an-open-cluster"
    assert known in named
    for name in named:
        assert read_page(name).strip()


@pytest.mark.slow
def test_only_a_search_loads_the_search():
    script = "import sys; from tidegate_cli.commands import make_app; make_app(); print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert ("tidegate_admin.manual" in loaded, "tidegate_admin.manual_search" in loaded) == (True, False)
