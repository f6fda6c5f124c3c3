"""Enrols sites and devices, renews their certificates and revokes them."""
