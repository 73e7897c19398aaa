"""A model of the rules for two members, its exhaustive check with Spin, and replays of its counterexamples."""
