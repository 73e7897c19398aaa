"""Which member should lead, when a primary should resign, and what became of the former one."""
