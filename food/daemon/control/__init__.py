"""What the daemon decides with the agent, the guardian, the witness and the fence gate."""
