"""The bridge receives batches from edges, checks them, and produces them to the core."""
