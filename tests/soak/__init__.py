"""`make soak`: a whole gateway runs under churn and outages, and nothing in it may keep growing."""
