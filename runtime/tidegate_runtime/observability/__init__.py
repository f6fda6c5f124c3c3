"""Serves a component's `/metrics` for Prometheus, and `/healthz` and `/readyz` for its supervisor.

`metric` defines metrics, and imports only the standard library. `serving` starts the endpoint if the settings ask for
one. Only then are `endpoint` (prometheus_client) and `http` (h11) imported: together they take 200 ms to load, and a
small edge need not have them installed.
"""
