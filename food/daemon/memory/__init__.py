"""The daemon's memory control. Start with control.py, which applies the limits of food/core/memory_budget.py.

meter.py           measures the process's limits, and how much it can still grow
control.py         decides on the budget and on the low-memory quota
request_memory.py  limits large requests in flight
reply_backlog.py   limits replies that clients have not read; reply_size.py estimates them in advance
hugepages.py       speeds up access to a large state
"""
