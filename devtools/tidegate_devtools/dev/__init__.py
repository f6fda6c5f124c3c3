"""Implements `tidegate dev`: a complete Tidegate on one machine, with persistent data and faults on request.

`environment` checks the user's files, makes a `plan` of `sites`, `postgres` and the `alarm_service`, and runs it on the
core that `placement` chooses. `supervisor` owns all processes, and `process_supervisor` restarts each one. Other
terminals send the commands of `control` through `remote`. `faults` injects a failure, while `verifying_consumer` checks
the events.
"""
