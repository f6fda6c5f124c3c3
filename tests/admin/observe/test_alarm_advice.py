"""`tidegate status` recommends `alarms sensors` only if that has a row for the notice."""

import pytest

from tidegate.alarms import NOT_WATCHED_NOTICE
from tidegate.sink_report import SinkNotice
from tidegate_admin.observe.state.alarm_causes import _of_notice


@pytest.mark.parametrize(
    ("key", "advice"),
    [
        ("rule:typo matches nothing", "alarms.toml"),
        ("alarms: destination 2 matches no site", "alarms.toml"),
        ("rule:frost is not applied", "alarms sensors --problems"),
    ],
)
def test_the_advice_fits_the_notice(key, advice):
    assert advice in _of_notice(SinkNotice(NOT_WATCHED_NOTICE, "", key, "A text.")).hint
