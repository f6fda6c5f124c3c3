"""Runs the container images and the Compose files under Podman or Docker."""
