"""Installs a secured gateway on one server: a CA, a core node and a bridge."""
