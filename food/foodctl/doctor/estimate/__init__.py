"""The estimate of how long a failover stops writes, and the timeouts that follow from it."""
