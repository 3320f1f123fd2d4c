"""Draws cases from seeds, runs each on Redis and on Oncekeeper, and compares what users would notice.

drawing.py       makes a case from a seed: the set-up, the workers, and the acts
series.py        runs both sides of each case, and keeps the verdicts
brokers.py       the servers that the cases of a series share
forks.py         starts the processes of a case without importing Celery again
side.py          one side of a case: it starts the workers, and plays the acts
application.py   adds to the application of the fixed scenes
stage.py         what the acts use to send, wait and look
acts.py          the acts. They wait for gates and notes, and never for a time
loads.py         the tasks and canvases of a load, with ids and options of each type
judge.py         finds the differences, and knows those of the manual's table
"""
