"""The simulated users, who submit, schedule, reschedule and cancel tasks.

They also retry tasks, repeat requests that got no answer, rule on suspects, send bursts of single submits, pause
queues, change schedules and access, and upgrade the nodes.
"""
