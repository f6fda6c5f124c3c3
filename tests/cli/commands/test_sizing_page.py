"""Compares the default limits on the capacity page with the generated reference of settings."""

import re

from tests.support.markdown import manual


def test_the_limits_are_the_defaults():
    rows = re.findall(
        r"(edge|bridge|node) \| ([\d,]+)( MiB)? \| (`\w+`) \|", manual("reference/capacity", "Default limits")
    )
    assert len(rows) == 5
    for component, number, in_mib, setting in rows:
        default = int(number.replace(",", "")) * (2**20 if in_mib else 1)
        settings = manual("reference/configuration", f"tidegate {component.replace('node', 'core')}")
        assert f"| {setting} | `{default}` |" in settings
