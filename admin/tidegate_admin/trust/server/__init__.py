"""Signs and rotates the certificates of core nodes and bridges."""
