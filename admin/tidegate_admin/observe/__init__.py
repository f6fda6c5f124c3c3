"""Reports the state of a gateway, for `status`, `doctor` and the monitor.

- `state/` builds one snapshot of the gateway, and the one list of what needs attention.
  `state/disks/forecast.py` says when a disk will be full.
- `doctor/` checks this machine, its settings and the services that a component needs.
"""
