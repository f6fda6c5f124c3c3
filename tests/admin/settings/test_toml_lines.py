import tomllib
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate_admin.settings.loading import KeyPath, key_lines, line_of

TEXT = """\
# a comment = 1
name = "a # b = c"   # and = another
list = [
  "x", # ]
  { inner = 1, text = "]" },
]
after = 1
text = \"\"\"
no = "key"
\\"\"\" still = "text"
\"\"\"
raw = '''
[no.table]
'''
"quoted key" = 1
'raw key'.b = 2
dotted . inner.leaf = 3

[table]
key = 1
[[streams]]
name = "a"
[[ streams ]]
name = "b"
[streams.limits]
bytes = 1
[[streams.rules]]
when = 1
[[streams.rules]]
when = 2
"""


@pytest.mark.parametrize(
    ("path", "line"),
    [
        (("name",), 2),
        (("list",), 3),
        (("after",), 7),
        (("text",), 8),
        (("raw",), 12),
        (("quoted key",), 15),
        (("raw key", "b"), 16),
        (("dotted", "inner", "leaf"), 17),
        (("table",), 19),
        (("table", "key"), 20),
        (("streams", 0, "name"), 22),
        (("streams", 1, "name"), 24),
        (("streams", 1, "limits", "bytes"), 26),
        (("streams", 1, "rules", 1, "when"), 30),
    ],
)
def test_each_key_is_on_its_line(path: KeyPath, line: int) -> None:
    tomllib.loads(TEXT)
    assert key_lines(TEXT)[path] == line


def test_nothing_inside_a_value_is_a_key() -> None:
    lines = key_lines(TEXT)
    assert not {("no",), ("still",), ("no", "table"), ("inner",)} & lines.keys()


def test_what_has_no_line_of_its_own_is_where_the_nearest_key_around_it_is() -> None:
    lines = key_lines(TEXT)
    assert line_of(("list", 1, "inner"), lines) == 3
    assert line_of(("streams", 1, "missing"), lines) == 23
    assert line_of(("nowhere",), lines) is None


@given(
    st.dictionaries(
        st.from_regex(r"[a-z]{1,8}", fullmatch=True),
        st.one_of(
            st.integers(),
            st.booleans(),
            st.text(st.characters(categories=["L", "N", "P", "S", "Zs"]), max_size=20),
            st.lists(st.integers(), max_size=4),
        ),
        max_size=8,
    )
)
def test_every_key_that_tomllib_reads_has_a_line(values: dict[str, Any]) -> None:
    text = "".join(f"{key} = {_toml(value)}\n" for key, value in values.items())
    assert tomllib.loads(text) == values
    assert key_lines(text) == {(key,): number for number, key in enumerate(values, start=1)}


def _toml(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str):
        return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'
    return str(value)
