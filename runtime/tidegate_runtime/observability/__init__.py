"""What a part says of itself over HTTP: `/metrics` for Prometheus, `/healthz` and `/readyz` for whoever supervises it.

- `metric`: what a part counts and how it is called. It imports nothing beyond the standard library.
- `serving`: starts the endpoint if a part's settings ask for one. Only then are `endpoint` (prometheus_client) and
  `http` (h11) imported: together they take 200 ms to load, and a small edge need not have them.
"""
