"""The permanent node attributes that record a node's last `foodctl drill`.

foodctl writes them (food/pacemaker/facts/drill_result.py has the format), and the guardian reports what they say. This
module imports nothing, so that the guardian starts fast.
"""

RESULT_ATTRIBUTE = "food-drill"
# A drill's start time, until its result is stored. A frozen node cannot tell the others what it has found.
STARTED_ATTRIBUTE = "food-drill-started"
FAILED_VERDICTS = ("not-fenced", "shutdown")  # the fence device did not cut the power
