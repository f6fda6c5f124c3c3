"""Installs, upgrades and removes components on this machine, as systemd services or in containers.

- `installation.py` installs one component. It starts and stops services through `service_manager.py`, so the same code
  works under systemd and in containers.
- `server/` installs a secured gateway. `server/hosts.py` gives it further host names.
- `bridges/` runs several bridges as one service.
- `containers/` runs a gateway in containers that share a volume. Its `setup.py` only chooses among the usual commands.
- `edge.py` and `first_boot.py` join a site. In a container, `container_edge/start.py` joins an edge before it runs.
"""
