"""The alarm service, which reads events with the SDK, applies rules to their values, and sends notifications.

    events, each site's progress --> evaluation --+
                                                  +--> journal (tidegate.alarms) --> notifier --> destinations
    what `tidegate status` finds --> findings ----+

These modules do no I/O:

    rules.py settings.py    what the operator writes
    series.py               when one sensor's field raises and clears alarms
    uptime.py               when a site's edge could not hear its sensors
    engine.py               leads each event to its series, and each site's progress to its timers
    messages.py             words the notifications

These modules talk to the cluster or to a destination:

    service.py              elects the active instance, which runs the others
    evaluation.py           feeds the engine with new events, and history.py with stored ones
    sites.py                gives the engine the sites' labels, restarts and progress
    findings.py             turns the gateway's own problems into alarms
    journal.py              writes each raise and clear once, and saves the engine's state
    notifier.py             sends the journal to one destination, with retries and a rate limit
"""
