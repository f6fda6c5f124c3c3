"""The parts with which `tidegate_alarms.notifier` gets each alarm to each recipient.

recipients.py     splits a URL into its recipients
routing.py        which destinations get an alarm
outbox.py         what one recipient is sent next, given mutes and reminders
pacing.py         how large and how soon, after a failure
outbox_store.py   saves the outboxes, and succession.py finds that of a changed URL
rendering.py      fits a message to a service
urgency.py        makes a clear quieter than its alarm
alertmanager.py   speaks Alertmanager's API, which Apprise does not
diagnosis.py      words the cause of a failure without secrets, and answers.py reads an HTTP answer for it
redirects.py      whether a redirected request has arrived
request_targets.py  keeps a URL's path and query as they were written
notice_file.py    saves the notice that the service can't work, which the journal does not have
"""
