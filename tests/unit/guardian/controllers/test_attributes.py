"""Tests for late results about node attributes. test_reconciler.py covers how they are written and restored."""

from food.guardian.controllers.attributes import AttributeController
from food.guardian.controllers.base import Job, JobResult, Outbox
from food.guardian.controllers.cib_version import CibReading, CibVersionController
from food.guardian.controllers.quiet_period import QuietPeriod
from food.guardian.controllers.refresh import RefreshController


def test_jobs_that_end_after_the_release_cause_no_further_job():
    reading = CibReading(CibVersionController(Outbox(), QuietPeriod()))
    attributes = AttributeController(Outbox(), reading, RefreshController(Outbox()))
    attributes.request(1, {"food-state": "in sync"}, {})
    (write,) = attributes.writes(1.0)
    attributes.reset()
    attributes.on_written(write, JobResult(False, None, 1, "broken"), 1.0)
    attributes.on_checked(Job("get_attribute", write.name), JobResult(True, "stale", 0, ""), 1.0)
    assert not [*attributes.jobs(3600.0)] and not attributes.names
