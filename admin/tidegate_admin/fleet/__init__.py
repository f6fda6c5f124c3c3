"""Changes what the sites of a gateway are and do.

- `sites/`, `accounts/` and `configuration/` make an operator's changes to sites, their devices and their settings.
- `desired/` declares settings, accounts and versions to the gateway, and waits until the sites have them.
- `rollout/` sends a query or a restart to sites and waits for them, all at once or in waves.
"""
