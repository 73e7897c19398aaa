"""What this machine allows: its memory, its processes, its firewall and its hardening."""
