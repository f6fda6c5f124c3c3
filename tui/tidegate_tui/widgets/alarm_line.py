"""Words an alarm for one line, and sums up the open alarms on the overview."""

from typing import Final

from textual.content import Content
from textual.widgets import Static

from tidegate.alarms import STATUS_RULE, Alarm
from tidegate_admin.observe.state.alarm_causes import sees_alarms
from tidegate_admin.observe.state.model import Health, Snapshot
from tidegate_admin.units import number_of
from tidegate_tui.symbols import Symbols, Tone, tone_style
from tidegate_tui.text import safe_text

ALERT_OR_ALARM: Final = (
    "An alert is a finding about the gateway's own health, such as an offline site or a full disk. The overview and "
    "`tidegate status` list the alerts. An alarm is raised by the alarm service from your rules, such as for a freezer "
    "that is too warm, and is sent to somebody. That service also turns a lasting alert into an alarm of the rule "
    "'status'."
)
"""For the help of the screens that show either."""


def _brief(alarm: Alarm) -> str:
    problem = alarm.field if alarm.rule == STATUS_RULE else alarm.rule
    where = f" at {alarm.site} {alarm.display_name}" if alarm.topic else ""
    return f"{problem}{where}{' (muted)' if alarm.muted_until_ms else ''}"


class AlarmLine(Static):
    """Shows how many alarms are open, and the newest. It is hidden if none is, or if there is no alarm service."""

    def __init__(self, symbols: Symbols) -> None:
        super().__init__()
        self._symbols = symbols

    def show(self, snapshot: Snapshot) -> None:
        """Draw the line, if it has changed."""
        alarms, doubt = snapshot.alarms.beyond_alerts, snapshot.alarms.unknown_because
        self.display = bool(alarms or (doubt and sees_alarms(snapshot)))
        if not self.display:
            return
        if doubt:
            known = f", {len(alarms):,} last known" if alarms else ""
            text = f"{self._symbols.healths[Health.UNKNOWN]} Open alarms unknown{known} (key a): {doubt}."
        else:
            newest = ", ".join(map(_brief, alarms[:3]))
            text = f"{self._symbols.healths[Health.WARNING]} {number_of(len(alarms), 'open alarms')} (key a): {newest}"
        if (text := safe_text(text)) != str(self.content):
            self.update(Content.styled(text, tone_style(Tone.WARNING if alarms else Tone.MUTED)), layout=False)

    async def on_click(self) -> None:
        """Open the Alarms screen."""
        await self.app.run_action("app.open('alarms')")
