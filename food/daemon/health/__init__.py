"""What the daemon reports: its conditions, its status, and what would stop a failover. Nothing here acts."""
