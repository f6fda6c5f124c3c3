"""Holds the examples in the help of the commands that run a component."""

from typing import Final

EXAMPLES: Final = {
    "core": """
  # Needs port 9092 to be free:
  tidegate core --node-id 1 --listen 127.0.0.1:9092 --data-dir ./core
  # Needs the file core.toml, as from `tidegate init core`:
  tidegate core --config core.toml --log-level debug
""",
    "bridge": """
  # Needs a core at 127.0.0.1:9092:
  tidegate bridge --listen 127.0.0.1:1884 --core 127.0.0.1:9092
  # Needs that core, and an MQTT broker at 127.0.0.1:1883:
  tidegate bridge --broker mqtt://127.0.0.1:1883 --core 127.0.0.1:9092
""",
    "edge": """
  # Needs a bridge at 127.0.0.1:1884, and port 1883 to be free:
  tidegate edge --id plant-7 --listen 127.0.0.1:1883 --uplink mqtt://127.0.0.1:1884 --data-dir ./edge
  # Needs the file edge.toml, as from `tidegate init edge`:
  TIDEGATE_EDGE_ID=plant-7 tidegate edge --config edge.toml
""",
    "sim": """
  # Needs an edge at 127.0.0.1:1883 (that of `tidegate dev` has port 11883):
  tidegate sim --target mqtt://127.0.0.1:1883 --devices 100 --rate 10 --seconds 30 --ledger ledger.jsonl
""",
    "sink-postgres": """
  # Needs PostgreSQL with the role tidegate and the database sensors:
  tidegate sink postgres --dsn postgresql://tidegate@127.0.0.1/sensors
  # Needs the sink's settings in sink-postgres.toml:
  tidegate sink postgres --config sink-postgres.toml --stream events --table readings
""",
    "sink-parquet": """
  tidegate sink parquet --stream events --to ./archive
  # Needs the S3 bucket sensors, and credentials for it:
  tidegate sink parquet --to s3://sensors/archive --until-end
""",
    "sink-mqtt": """
  # Needs an MQTT broker at 127.0.0.1:1883:
  tidegate sink mqtt --stream events --broker mqtt://127.0.0.1:1883
""",
    "alarms": """
  # Needs rules in alarms.toml:
  tidegate alarms --config alarms.toml
  # Needs an installed gateway, and rules in alarms.toml:
  {sudo}tidegate alarms install alarms.toml
""",
}
"""The lines under `Examples:`, by the component's name."""
