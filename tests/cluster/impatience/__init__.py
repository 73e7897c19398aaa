"""Simulates an impatient operator: everyday commands at random moments, also just after a process was killed.

plan.py         what a round consists of, from the seed and its number alone
rounds.py       runs it on a real cluster
oracle.py       what must hold meanwhile and afterwards
timeline.py     the logs of a round, merged by time

Every other round stages an outage instead:

outage_plan.py  chooses the outage
outages.py      stages it, and follows food's advice
machines.py     the nodes' power, disks and names
diagnosis.py    checks that food names the true cause
advice.py       finds the remedies in food's messages
"""
