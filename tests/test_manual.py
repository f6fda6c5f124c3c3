"""Messages name only pages and headings that `tidegate manual` prints, in every kind of installation."""

import ast
import re
import runpy
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.cli.commands.tidegate import in_process
from tests.support.commits import RELEASES
from tests.support.markdown import links_of, manual, prose_of
from tidegate_admin.manual import pages, read_page

ROOT = Path(__file__).parents[1]
INSTALLED = (
    "*/tidegate*/**/*.py",
    "packaging/systemd/*",
    "packaging/debian/scripts/*",
    "docs/prometheus/*",
    "docs/grafana/*",
)


def texts_in(file):
    """What a user may see of a file. Of Python code, that is all strings, and the docstrings only in the SDK."""
    text = file.read_text(encoding="utf-8")
    if file.suffix != ".py":
        return [text]
    if "docs/" not in text and "manual" not in text:
        return []
    nodes = list(ast.walk(ast.parse(text)))
    hidden = set() if file.is_relative_to(ROOT / "sdk") else {one.value for one in nodes if isinstance(one, ast.Expr)}
    return [str(one.value) for one in nodes if isinstance(one, ast.Constant) and one not in hidden]


@pytest.mark.slow
def test_every_page_and_heading_in_a_message_exists_and_none_is_a_path():
    texts = [(file, text) for pattern in INSTALLED for file in ROOT.glob(pattern) for text in texts_in(file)]
    paths = [(file, path) for file, text in texts for path in re.findall(r"\bdocs/\w\S+", text)]
    assert paths == [], "write `tidegate manual PAGE#HEADING`"
    texts += [(file, file.read_text(encoding="utf-8")) for file in pages().values()]
    named = {
        name
        for _, text in texts
        for name in re.findall(r"tidegate\s+manual\s+(?!tidegate|PAGE)(\w(?:\.?[\w/#-])*)", text)
    }
    assert len(named) > 15
    for name in named:
        assert read_page(name).strip()


@pytest.mark.parametrize("name", ["install/software", "docs/install/software.md", "../install/software.md", "software"])
def test_a_page_is_found_by_its_name_by_a_link_and_by_the_path_that_an_older_site_reports(name):
    assert in_process("manual", name).stdout == manual("install/software")
    section = in_process("manual", f"{name}#install-from-files").stdout
    assert section.strip() == manual("install/software", "Install from files").strip()


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("install/sofware", "did you mean install/software?"),
        ("install/software#remove", "uninstall"),
        ("../ARCHITECTURE.md", "lists the pages"),
        ("", "lists the pages"),
    ],
)
def test_a_wrong_name_gets_a_hint(name, hint):
    done = in_process("manual", name)
    assert (done.exit_code, done.stdout, hint in done.stderr) == (2, "", True)


@pytest.mark.slow
def test_the_wheel_has_every_page_and_the_files_for_prometheus_and_grafana(tmp_path):
    subprocess.run([sys.executable, "-m", "uv", "build", "-q", "--wheel", f"--out-dir={tmp_path}", ROOT], check=True)
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        wheel.extractall(tmp_path)
    script = "from tidegate_admin.manual import pages, read_page; print(*filter(read_page, pages()))"
    assert subprocess.check_output([sys.executable, "-ESc", script], cwd=tmp_path, text=True).split() == list(pages())
    for folder in ("*.data/data/share/tidegate", "tidegate_admin/shipped"):
        for name in ("prometheus/alerts.yml", "grafana/tidegate.json", "grafana/readings.json"):
            assert list(tmp_path.glob(f"{folder}/{name}"))


def test_a_users_page_links_to_no_decision_record_and_discusses_no_old_version():
    about_versions = ("operate/upgrade", "operate/downgrade", "reference/compatibility", "reference/measurements")
    about_versions += ("reference/kept-defaults", "reference/uplink")
    current = (ROOT / "packaging/release").read_text("utf-8").strip()
    old = "|".join(re.escape(release.name) for release in RELEASES if release.name != current)
    for name in pages():
        if name != "CHANGELOG" and not name.startswith("development/"):
            assert "adr/" not in read_page(name), name
            assert name in about_versions or not re.findall(rf"(?<![\d.])({old})\b", prose_of(read_page(name))), name


def test_each_diagram_is_drawn_from_its_present_source():
    mark_of = runpy.run_path(str(ROOT / "docs/images/diagrams.py"))["mark_of"]
    sources = list(ROOT.glob("docs/images/*.dot"))
    assert sources
    stale = [one.name for one in sources if not one.with_suffix(".svg").read_text("utf-8").endswith(mark_of(one))]
    assert stale == [], "run `python3 docs/images/diagrams.py`"


def test_each_picture_is_on_a_page():
    files = [*pages().values(), ROOT / "README.md", ROOT / "ARCHITECTURE.md"]
    texts = {file: file.read_text("utf-8") for file in files if file.suffix == ".md"}
    linked = {(file.parent / link).resolve() for file, text in texts.items() for link in links_of(text)}
    assert {one.resolve() for one in ROOT.glob("docs/images/*.svg")} - linked == set()
