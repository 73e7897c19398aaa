"""A real Pacemaker cluster on one machine, for tests, benchmarks and the demonstration.

The lab changes nothing on the machine: nodes are namespaces, their files are in one private directory, and everything
is removed when its owner process exits. Nothing here knows food's protocol.
"""

from lab.cluster import Lab
from lab.errors import LabError

__all__ = ["Lab", "LabError"]
