"""Writes a mapping's settings as command-line options, and parses the options that hold a whole entry."""

import csv
import io
import shlex
from collections.abc import Collection, Iterator
from typing import Any, Final

from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.mappings.entries import settings_of
lazy from tidegate_values.mappings import NamedSensor, TopicMapping

ENTRY_HELP: Final = {
    "fields": "What a field means, such as 'temp* error_codes=-1270,ERR scale=0.1 unit=°C min=-40 max=85'. "
    "The error_codes are as the device sends them. Then scale and offset apply, and the number is converted to unit. "
    "min and max limit the result. kind is state or counter, and a counter needs max_rate, "
    "and may have wraps_at and wraps_to. "
    "holds_for says how long a value holds, such as 26h. A key without a value, as in scale=, removes that setting. "
    "without=min,unit switches inherited settings off. "
    "since, site and sensor limit the entry to a period, a site and a named sensor.",
    "sensors": "A sensor's name, such as 'freezer site=shop-1 topic=rtl/events source=TH,58'. "
    "`tidegate mapping name` adds one and checks it.",
}
ALWAYS: Final = "always"
"""As the `since` of an entry, it keeps --since from dating that entry."""
_LISTED_NAMES_MAX: Final = 20


def flag_of(setting: str) -> str:
    """Return the option for a setting."""
    return f"--{setting.removesuffix('s') if setting in ENTRY_HELP else setting.replace('_', '-')}"


def parse_entry(setting: str, text: str, *, may_be_bare: bool = False) -> dict[str, Any]:
    """Parse `NAME KEY=VALUE ...`, which is quoted as in a shell, or raise `ConfigError`."""
    flag = flag_of(setting)
    hint = f"write {flag} 'NAME KEY=VALUE KEY=VALUE', with double quotes around a name or a value that has spaces"
    try:
        if len(entry := _entry_of(*shlex.split(text))) == 1 and not may_be_bare:
            raise ValueError("no settings follow the name")  # noqa: TRY301 # it gets the same hint
    except (ValueError, csv.Error) as error:
        raise ConfigError(f"{flag} {text!r}: {error}", hint=hint) from None
    return entry


def _entry_of(name: str = "", *words: str) -> dict[str, Any]:
    entry: dict[str, Any] = {"name": name}
    for key, is_pair, value in (word.partition("=") for word in words):
        if not is_pair or key in entry:
            raise ValueError(f"{key!r} is given twice" if is_pair else f"{key!r} is not KEY=VALUE")
        entry[key] = next(csv.reader([value])) if key in {"error_codes", "without"} else value
    return entry


def as_options(mapping: TopicMapping, inherited: Collection[TopicMapping] = ()) -> str:
    """Return the settings as they are typed after `tidegate mapping set FILTER`. Many names are only counted."""
    if len(mapping.sensors) > _LISTED_NAMES_MAX:
        names = [f"# {len(mapping.sensors):,} names of sensors, which --toml lists"]
    else:
        names = [name_option(one) for one in mapping.sensors]
    broader = [f"# inherits from the {', the '.join(map(label_of, inherited))}"] if inherited else []
    return " ".join([*options_of(mapping).values(), *names, *broader])


def options_of(mapping: TopicMapping, left_out: Collection[str] = ()) -> dict[object, str]:
    """Return the options for each setting and each field, without the names of sensors."""
    options: dict[object, str] = {}
    for setting, given in mapping.model_dump(
        mode="json", exclude_defaults=True, exclude={"topic", "sensors", *left_out}
    ).items():
        flag = flag_of(setting)
        if setting == "fields":
            options |= {
                one.scope: entry_option(setting, entry) for one, entry in zip(mapping.fields, given, strict=True)
            }
        elif isinstance(given, bool):
            options[setting] = flag if given else flag_of(f"no_{setting}")
        else:
            values = given if isinstance(given, list) else [given]
            options[setting] = " ".join(f"{flag} {_quoted(value)}" for value in values)
    return options


def label_of(mapping: TopicMapping) -> str:
    """Return the words by which a message calls a mapping."""
    return f"{'shipped ' if mapping.is_shipped else ''}mapping {mapping.topic}"


def inherited_lines(mapping: TopicMapping | None) -> Iterator[str]:
    """Describe what each broader or shipped mapping gives a topic. Names of sensors are left out."""
    if mapping is None:
        return
    for layer in mapping.layers if mapping.is_shipped else mapping.layers[1:]:
        givers = {name: mapping.givers(name)[: None if name == "fields" else 1] for name in layer.settings_used}
        overridden = [name for name, some in givers.items() if layer not in some]
        fields = []
        for entry in layer.fields:
            narrower = mapping.layers[: mapping.layers.index(layer)]
            off = [name for one in narrower for own in one.fields if own.scope == entry.scope for name in own.without]
            if settings_of(entry).keys() - off:
                fields.append(entry.model_construct(**{name: given for name, given in entry if name not in off}))
        kept = layer.model_copy(update={"fields": tuple(fields)})
        if options := options_of(kept, left_out={*overridden, "inherit", "without"}):
            yield f"from the {label_of(layer)}: {' '.join(options.values())}"


def name_option(sensor: NamedSensor) -> str:
    """Return the option that gives a sensor its name."""
    return entry_option("sensors", sensor.model_dump(exclude_defaults=True))


def entry_option(setting: str, entry: dict[str, Any]) -> str:
    """Return the option that gives an entry, of which `entry` has the JSON form."""
    return f"{flag_of(setting)} {_entry_text(entry)}"


def differences(before: TopicMapping, after: TopicMapping | None, kept: Collection[NamedSensor]) -> Iterator[str]:
    """Describe each setting that is dropped or changed, and each name that is not among those `kept`."""
    if after is not None:
        now = options_of(after)
        for setting, option in options_of(before).items():
            if now.get(setting) != option:
                yield f"changed: {option} to {now[setting]}" if setting in now else f"dropped: {option}"
    yield from (f"dropped: {name_option(one)}" for one in before.sensors if one not in kept)


def _entry_text(entry: dict[str, Any]) -> str:
    pairs = [f"{key}={_word(value)}" for key, value in entry.items() if key != "name"]
    return _quoted(" ".join([_word(entry["name"]), *pairs]))


def _word(value: object) -> str:
    if isinstance(value, list):
        csv.writer(line := io.StringIO(), lineterminator="").writerow(value)
        value = line.getvalue()
    text = str(value)
    return shlex.quote(text) if set(text) & set(" \t\r\n'\"\\") else text


def _quoted(word: str) -> str:
    """Double quotes around a word with single quotes read better than `shlex.quote`, if they keep it as it is."""
    return f'"{word}"' if "'" in word and not set(word) & set('"$`\\!') else shlex.quote(word)
