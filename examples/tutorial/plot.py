"""Reads the thermometer's events from `tidegate dev`, and draws a bar for each."""

from tidegate import BlockingConsumer

for event in BlockingConsumer("events", core="127.0.0.1:19092", until_end=True):
    if event.device == "thermometer":
        celsius = event.json()["celsius"]
        print(f"{celsius:4.1f} {'#' * round(celsius)}")
