"""Sinks: services that copy streams from the core into PostgreSQL, Parquet files or an MQTT broker.

`runner` reads batches with the SDK and hands them to a `target.Target`. Each subpackage has one target, its settings,
and a `service.run` for the `tidegate` command.

When a server's disk fills, `disk_watch.py` pauses the sinks before the core has to refuse events.
"""
