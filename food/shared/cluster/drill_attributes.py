"""The permanent node attributes that record a node's last `foodctl drill`.

foodctl writes them (food/pacemaker/facts/drill_result.py has the format), and the guardian reports what they say. This
module imports nothing, so that the guardian starts fast.
"""

RESULT_ATTRIBUTE = "food-drill"  # the result in words. 0.11.0 has stored the record here, and reads it only here
RECORD_ATTRIBUTE = "#food-drill"  # crm_mon hides the names that begin with "#"
# A drill's start time, until its result is stored. A frozen node cannot tell the others what it has found.
STARTED_ATTRIBUTE = "food-drill-started"
FAILED_VERDICTS = ("not-fenced", "shutdown")  # the fence device did not cut the power


def stored_record(attributes: dict[str, str]) -> str:
    """Return the record of the last drill in a node's permanent attributes, or "" if there is none."""
    visible = attributes.get(RESULT_ATTRIBUTE, "")
    return visible if " started=" in visible else attributes.get(RECORD_ATTRIBUTE, "")
