"""The floor that clients meet: sockets, logins and rights, a handler for each request."""
