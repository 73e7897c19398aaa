"""Which member Pacemaker should promote, when a primary should resign, and what became of the former one."""
