"""Installs components on this machine as systemd services, and checks the machine."""
