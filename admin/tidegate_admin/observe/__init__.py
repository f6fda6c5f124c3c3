"""Reports the state of a gateway, for `status`, `doctor` and the monitor.

- `state/` builds one snapshot of the gateway, and the one list of what needs attention.
- `doctor/` checks this machine, its settings and the services that a component needs.
"""
