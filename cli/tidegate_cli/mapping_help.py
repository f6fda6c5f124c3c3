"""The help texts of `tidegate mapping`."""

HELP = """\b
Examples:
  tidegate mapping set 'plant/+/data' --records '$.items[*]' --name tag --value reading
  tidegate mapping list
  # Needs events whose topic matches plant/+/data:
  tidegate mapping try --topic 'plant/+/data'

Tidegate reads the values in most payloads without settings. For the others, a mapping says where the records are, and
their device, name, time, unit and quality. It also says what a field means, and gives sensors their names.
The sinks, the monitor and the SDK all apply the gateway's mappings.
"""

LIST_HELP = """\b
Examples:
  tidegate mapping list
  tidegate mapping list --toml > mappings.toml
  tidegate mapping list --shipped

List the gateway's mappings. If several filters match a topic, the narrowest wins, and inherits from the others.
`tidegate mapping try --topic TOPIC` shows the settings that a topic inherits.
"""

SET_HELP = """\b
Examples:
  tidegate mapping set 'plant/+/data' --records '$.items[*]' --name tag --value reading
  tidegate mapping set 'application/+/device/+/event/up' --device '$topic[3]' --keep 'object.*'
  tidegate mapping set 'freezers/+' --field 'temp error_codes=-196.6 from_unit=°F unit=°C'
  tidegate mapping set 'meters/+' --since now --field 'kwh site=plant-7 scale=10'
  tidegate mapping set '#' --no-per-client
  tidegate mapping set 'freezers/+' --unset time-zone --field 'temp error_codes='
  # Needs the file mappings.toml:
  tidegate mapping set --toml mappings.toml

Save a mapping. The filter's saved mapping keeps the settings that you don't give, and so does each of its fields.
A change without a date also applies to the past, so on a terminal the command asks before it alters stored readings.
Everyone who may read events gets the right to read the mappings. Check a mapping first with `tidegate mapping try`,
which takes the same settings.
"""

NAME_HELP = """\b
Examples:
  # Needs events of that sensor from the site shop-1:
  tidegate mapping name freezer --site shop-1 --topic rtl_433/events --source Nexus-TH,2,58
  tidegate mapping name freezer --site shop-1 --topic zigbee2mqtt/probe-7
  tidegate mapping name fridge --site shop-1 --topic zigbee2mqtt/probe-7 --since now

Give a sensor a name at one site. The name becomes its device in SQL, alarms, frames and the monitor. When you replace
the sensor, give the new one the same name, so that its history and alarms continue. When you move a sensor, give
it its new name with --since. `tidegate mapping try` shows a sensor's source and device.
"""

UNNAME_HELP = """\b
Examples:
  # Needs a sensor that `tidegate mapping name` has named freezer:
  tidegate mapping unname freezer --site shop-1
  tidegate mapping unname freezer --site shop-1 --source Nexus-TH,2,58

Take a name away from all sensors that have it at one site, or from those that you select. A sensor that was replaced
should keep its name, because `remap` would otherwise take its history out of that name.
"""

REMOVE_HELP = """\b
Examples:
  # Needs a mapping with this filter:
  tidegate mapping remove 'plant/+/data'

Remove the mapping with exactly this filter. If another mapping then applies to a named sensor, the name moves there.
"""

TRY_HELP = """\b
Examples:
  tidegate mapping try '{"temperature": 21.5}'
  # Needs the file payload.json:
  tidegate mapping try --file payload.json --records '$.items[*]' --name tag --value reading
  # Needs events whose topic matches plant/+/data:
  tidegate mapping try --topic 'plant/+/data'

Show the values that are read from a payload, or from the latest events whose topics match --topic. Nothing is saved.

The saved mappings apply, changed by the settings that you give. A payload needs no gateway. With a payload,
--topic is the topic that it was published to.
"""
