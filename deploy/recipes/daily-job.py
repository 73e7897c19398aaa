"""Run a command once a day on one of several machines.

The date of the last run is stored in food, so that a new leader knows whether today's run has finished. On every
machine, let a systemd service run `python3 daily-job.py COMMAND`, with `Restart=always` and `RestartSec=5`.
The machines need food's Python client: see ../handbook/guides/applications.md#use-food-from-python.
"""

import datetime
import os
import subprocess
import sys

from food import Client, FoodError

with Client() as food, food.lease() as lease:
    for term in food.elect("cron/leader", os.uname().nodename, lease):  # a term ends when the lease is lost
        while term.held:
            try:
                today = str(datetime.date.today())
                last = food.get("cron/last")
                if term.held and (last is None or last.text != today):
                    subprocess.run(sys.argv[1:], check=True)
                    food.put("cron/last", today, only_if=term)  # refused once another machine leads
            except FoodError as error:  # the command runs again if its end could not be recorded
                print(error, file=sys.stderr)
            term.wait(60)
