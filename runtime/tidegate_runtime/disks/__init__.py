"""What the services on one disk share: how much they leave free, and how they report their growth."""
