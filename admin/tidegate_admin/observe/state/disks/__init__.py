"""Forecasts when each disk is full, and finds a retention that fits."""
