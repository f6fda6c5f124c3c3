"""Backs a gateway up, restores it, and moves it to another cluster.

A backup is always out of date. If a restore only copied it back, the gateway would lose a day of events, admit the
devices that were removed since, and give new events the offsets that consumers have already passed. So a restore begins
with the backup, and each kind of state then catches up from wherever a newer copy is:

- Events come from the sites. An edge keeps acknowledged events for some days, and resends those that the core has lost
  (ADR 0054). If a cluster's other nodes kept working, a restored node copies their data instead.
- An operator's changes come from the backup's own folder. The server writes a change set into its last backup after
  each change, and a restore applies the newest one (ADR 0056). `backup/` explains how.
- Offsets jump ahead, beyond those that the lost cluster may have used (ADR 0055). A resent event therefore gets a new
  offset, and a consumer that stores offsets in its own database does not skip it.
- Consumer groups' offsets, commands for devices, and the records of other producers stay as they are in the backup.

For example, the backup is made at 03:00, a device is removed at 09:00, and the server's disk fails at 15:00. The
restore on a new machine takes the core's data from 03:00, and the accounts from the change set of 09:00. The sites
reconnect, and resend the events since 03:00. The removed device stays locked out.

- `backup/` backs up and restores a whole server.
- `node_backup.py` backs up and restores the data of one core node.
- `later_metadata.py` copies the operators' changes out of the core, and hands them to a restored node.
- `offset_evidence.py` decides where offsets continue, from what `next_offset.py` reads. `starting_offsets.py` words it.
- `lost_data.py` finds out whether this server has lost its cluster.
- `move/` moves a gateway to another cluster, such as Apache Kafka.
"""
