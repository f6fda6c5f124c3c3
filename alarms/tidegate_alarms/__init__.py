"""The alarm service, which reads events with the SDK, applies rules to their values, and sends notifications.

    events, each site's progress --> evaluation --+
                                                  +--> journal (tidegate.alarms) --> notifier --> destinations
    what `tidegate status` finds --> findings ----+

These modules do no I/O:

    settings.py rules.py    what the operator writes, with notify.py, mutes.py, states.py and setting_types.py
    engine.py               leads each event to its site, and site_watch.py each value to its series
    rule_set.py plan.py     the rules of a topic and of a field, and which values they can use
    limit_units.py          brings a value into the unit of a limit
    series.py episodes.py   when one sensor's field raises and clears alarms, with memory.py and rises.py
    held_value.py           what each rule makes of a series' last value, and the records of its alarms
    deferred.py             the rules with `while` or `unchanged_for`, which wait for the site's progress
    gaps.py never_sent.py   when a field has lacked a usable value for too long, or has never come
    repeats.py              which samples have been sent before, and so are no sign of life
    holes.py buffers.py     collect the old samples that follow newer ones, and judge them in the order of time
    listed.py               which field a list of samples is the buffer of, with list_samples.py
    clocks.py uptime.py     the true time of a value, and when an edge could not hear its sensors
    reconciliation.py       makes the open alarms in ledger.py those of the engine
    outcomes.py             the table with a row for each rule and sensor, and notices.py its summaries by rule
    incomplete.py           what a rule about words lacks, from the words that words_seen.py counts
    problems.py             when such a notice, or a problem of the gateway, becomes an alarm
    severities.py           gives an alarm the severity and the message of its rules
    recall.py               what a restored journal gets back, and restore_notice.py what recipients are told
    health.py               whether this instance or another one applies the rules
    messages.py             composes a notification, from wording.py and storms.py

These modules talk to the cluster or to a destination:

    service.py              elects the active instance, which runs the others
    evaluation.py           feeds the engine with new events, and history.py with stored ones
    sites.py                gives the engine the sites' labels, restarts and progress
    due_requests.py         asks a site for a report, only when an alarm waits for it
    findings.py             turns the gateway's own problems into alarms
    journal.py              writes each raise and clear once, and saves the engine's state
    local_copy.py           keeps what was sent on this machine, where a restore leaves it
    notifier.py             sends the journal to one recipient, with the parts in delivery/
    heartbeat.py            calls an outside monitor while all is well
    table_requests.py       gets the table of outcomes to a command
    rule_check.py           refuses to install a new rule that is incomplete
    control.py              stores the mutes and retirements of the commands
"""
