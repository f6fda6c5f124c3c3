"""Resolves the times that `tidegate mapping` is given, and writes the commands that give a saved change a date."""

import shlex
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

from tidegate_admin.notices import Notice
from tidegate_admin.units import number_of, parse_time
from tidegate_cli.mapping_options import ALWAYS, entry_option, flag_of, name_option, options_of
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.mappings.entries import entries_of
lazy from tidegate_admin.mappings.history import Alternative, Regrouped, Rewrite
lazy from tidegate_values.mapping_fields import FieldMeaning, since_of
lazy from tidegate_values.mappings import NamedSensor

_COMMANDS_CHARS_MAX: Final = 20_000
_TOPICS_MAX: Final = 5


class Dates:
    """The times of one command, in the form in which they are saved. It raises `ConfigError` for other text."""

    def __init__(self, since: str | None, now: datetime) -> None:
        self._now = now
        self.notices: list[Notice] = []
        """What has become of each time that was typed in another form."""
        self.now = _saved_form(now)
        self.since = None if since is None else self._resolved(since, "--since ")

    def entry(self, entry: dict[str, Any]) -> dict[str, Any]:
        """Return an entry with its own date, or else with that of the command."""
        rest, own = {key: one for key, one in entry.items() if key != "since"}, entry.get("since")
        since = self.since if own is None else None if own == ALWAYS else self._resolved(own, "since=")
        return rest | ({"since": since} if since else {})

    def _resolved(self, text: str, option: str) -> str:
        time = self._now if text.strip().lower() == "now" else parse_time(text, self._now)
        if time is None or not 1970 <= time.year < 2100:
            raise ConfigError(
                f"{option}{text!r} is not a time in the years 1970 to 2099",
                hint="give now, a duration ago such as 2h, or a time such as 2027-01-04T09:30+01:00",
            )
        saved = _saved_form(time)
        why = " (a time without a zone is UTC)" if _lacks_zone(text) else ""
        notice = Notice("note", f"{option}{text} is {saved}{why}")
        if saved != text and notice not in self.notices:
            self.notices.append(notice)
        return saved


def _saved_form(time: datetime) -> str:
    return since_of(time.astimezone(UTC))


def _lacks_zone(text: str) -> bool:
    try:
        return datetime.fromisoformat(text.strip()).tzinfo is None
    except ValueError:
        return False


def name_words(sensor: NamedSensor) -> str:
    """Return the words after `tidegate mapping` that give a name, without its date."""
    pairs = zip(("--site", "--topic", "--device", "--source"), sensor.selector, strict=True)
    return shlex.join(["name", sensor.name, *(word for flag, text in pairs if text for word in (flag, text))])


def rewrite_lines(
    rewrite: Rewrite | None, now: str, typed: Callable[[str], str], named: NamedSensor | None = None
) -> list[str]:
    """Say how a saved change reaches into the past, with the commands that keep the past as it was.

    `typed` completes a command. `named` is the name that the change has added, if that is all it did.
    """
    if rewrite is None:
        return []
    if rewrite.is_certain:
        lines = [f"warning: this also changes the past: {rewrite.evidence}"]
        lines.append("  frames and new Parquet files show that at once, and PostgreSQL after the next remap")
    else:
        lines = [f"note: this also applies to the past, and may change it: {rewrite.evidence}"]
    dated = [one for one in rewrite.alternatives if one.is_dated]
    if named is not None:
        commands = [f"{name_words(named)} --since {now} --replace-undated"] if dated else []
    else:
        commands = list(filter(None, (_set_words(one, now) for one in rewrite.alternatives)))
    if sum(map(len, commands)) > _COMMANDS_CHARS_MAX:
        lines.append("to keep the past as it was, save the former entries again, and give the new ones a `since`")
    elif commands:
        how = "run this, with the time at which the change began" if dated else "take the change back"
        lines += [f"to keep the past as it was, {how}:", *(f"  {typed(one)}" for one in commands)]
        if any(not one.is_exact for one in dated):
            lines.append(
                "  a date can't express all of the change, such as a dropped unit or name; check with `mapping try`"
            )
    if rewrite.undatable:
        flags = (flag_of(f"no_{name}" if one is False else name) for name, one in sorted(rewrite.undatable.items()))
        lines.append(f"these settings can't have a date: {', '.join(flags)}")
    return lines + _regrouped_lines(rewrite.regrouped, typed)


def _regrouped_lines(regrouped: list[Regrouped], typed: Callable[[str], str]) -> list[str]:
    lines = []
    if split := [one for one in regrouped if one.after > one.before]:
        lines += ["warning: this SPLITS sensors by their client ids, on these topics:", *_counted(split)]
    if joined := [one for one in regrouped if one.after < one.before]:
        lines += ["warning: this JOINS the values of different client ids, on these topics:", *_counted(joined)]
        lines.append("if the clients of a topic are different devices, keep them apart:")
        lines += [f"  {typed(f'set {shlex.quote(one.topic)} --merge --per-client')}" for one in joined[:_TOPICS_MAX]]
    return lines


def _counted(topics: list[Regrouped]) -> list[str]:
    lines = [
        f"  {topic} had {number_of(before, 'sensors')} in the recent events, and now has {after:,}"
        for topic, before, after in topics[:_TOPICS_MAX]
    ]
    return lines + ([f"  and {len(topics) - _TOPICS_MAX:,} more"] if len(topics) > _TOPICS_MAX else [])


def _set_words(alternative: Alternative, now: str) -> str:
    """Return the words that turn the saved mapping into the alternative, or nothing if no one command does that."""
    saved, wanted = alternative.saved, alternative.mapping
    start = f"set {shlex.quote(wanted.topic)}"
    if saved is None:
        return " ".join([start, "--no-merge", *options_of(wanted).values(), *map(name_option, wanted.sensors)])
    has, wants = entries_of(saved), entries_of(wanted)
    lacking, extra = wants - has, has - wants
    if alternative.is_dated:
        # --replace-undated removes the undated twin of each entry, so a twin that must stay is given again.
        twins = {_undated(one) for one in lacking}
        lacking |= {one for one in wants if one.scope in twins}
        extra = {one for one in extra if one.scope not in twins}
        start += f" --since {now} --replace-undated"
    else:
        start += " --merge"
    if extra & set(saved.sensors):
        return ""
    since = now if alternative.is_dated else None
    options = [_option("drop_field", one, since) for one in saved.fields if one in extra]
    options += [_option("fields", one, since) for one in wanted.fields if one in lacking]
    return " ".join([start, *options, *(_option("sensors", one, since) for one in wanted.sensors if one in lacking)])


def _undated(entry: FieldMeaning | NamedSensor) -> object:
    return entry.model_copy(update={"since": None}).scope


def _option(setting: str, entry: FieldMeaning | NamedSensor, since: str | None) -> str:
    """Write an entry for a command that has `since` as its --since."""
    included = {"name", "site", "sensor"} if setting == "drop_field" else None
    settings = entry.model_dump(mode="json", exclude_defaults=True, include=included, exclude={"since"})
    own = {} if entry.since == since else {"since": entry.since or ALWAYS}
    return entry_option(setting, {"name": entry.name} | own | settings)
