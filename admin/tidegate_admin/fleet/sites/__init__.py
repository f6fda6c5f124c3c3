"""Adds, selects and revokes sites, and keeps the cluster's site list in sync with the CA's folder."""
