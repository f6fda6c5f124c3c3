"""Runs mutmut on a project of one function, and checks that the lists of modules fit this checkout."""

import shutil

import pytest

from tests.mutants.__main__ import check
from tests.mutants.modules import CHECKOUT, Module, read_modules

SOURCE = "def is_expired(age_s, age_s_max):\n    return age_s > age_s_max\n"
TEST = "from tidegate_example.expiry import is_expired\ndef test_it():\n    assert {}\n"
SURVIVOR = "is_expired: return age_s >= age_s_max"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("assertion", "reasons", "code", "printed"),
    [
        ("not is_expired(1, 1)", {}, 0, "1 of 1 mutants were killed"),
        ("is_expired(2, 1)", {}, 1, f"SURVIVED  {SURVIVOR}\n0 of 1 mutants were killed"),
        ("is_expired(2, 1)", {SURVIVOR: "Ages differ."}, 0, "1 survivors have a stated reason, and 0 have none"),
        ("not is_expired(1, 1)", {SURVIVOR: "Ages differ."}, 1, "REMOVE THE REASON"),
        ("is_expired(1, 2)", {}, 1, "mutmut has no verdict"),
    ],
    ids=["killed", "survivor", "reason", "outdated reason", "failing test"],
)
def test_only_killed_or_explained_mutants_pass(tmp_path, capsys, *, assertion, reasons, code, printed):
    module = Module("expiry", "example/tidegate_example/expiry.py", ["tests/test_expiry.py"], reasons)
    for name, text in {module.file: SOURCE, module.tests[0]: TEST.format(assertion)}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    shutil.copy(CHECKOUT / "pyproject.toml", tmp_path)
    assert check(tmp_path, [module]) == code
    assert printed in capsys.readouterr().out


def test_the_listed_modules_and_tests_exist_and_each_reason_is_a_sentence():
    modules = read_modules()
    files = [name.partition("::")[0] for module in modules for name in (module.file, *module.tests)]
    assert [name for name in files if not (CHECKOUT / name).exists()] == []
    assert [reason for module in modules for reason in module.reasons.values() if not reason.endswith(".")] == []
