"""The edge is a site's MQTT broker. It stores events in an SQLite log and forwards them to the core.

    devices/         chooses each event's stream, and applies the stream's filters and rate limits
    event_log/       stores events until the core has them, and keeps them for a resend
    uplink/          sends them to a bridge
    commands/        keeps each command in `commands/mailbox.py` until its device has received it
    configuration/   takes settings and device accounts from the gateway
    upgrade/ trial/  install a new version, and try it or new settings
    silence/         notices readings that have stopped
    diagnostics/     answers an operator's questions over the uplink

When the disk fails, the broker treats it as full, and the uplink starts again on `event_log/recovery/read_only.py`.
Once `disk_recovery.py` finds that the disk works, a new agent replaces the running one.
"""
