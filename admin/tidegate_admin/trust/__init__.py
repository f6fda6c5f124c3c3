"""Decides who may connect to a gateway, and with which credentials.

- `ca/` is the only code that knows the files in the CA's folder. It also says which sites exist.
- `server/` signs and rotates the certificates of core nodes and bridges, and `enrolment.py` gets an edge its own.
- `readers/` gives consumers their logins and rights.
- `contexts/` finds the cluster that a command addresses, and the operator's login to it.
"""
