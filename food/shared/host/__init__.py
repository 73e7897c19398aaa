"""What this machine allows: its memory, its firewall and its hardening."""
