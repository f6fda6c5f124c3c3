"""Declares the desired state of sites to the gateway, and follows the sites on their way there."""
