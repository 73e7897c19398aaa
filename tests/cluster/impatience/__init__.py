"""An impatient operator: everyday commands at random moments, also just after a daemon or guardian was killed.

plan.py      what a round consists of, from the seed and its number alone
rounds.py    types it on a real cluster
oracle.py    what must hold meanwhile and afterwards
timeline.py  the logs of a round, in one order
"""
