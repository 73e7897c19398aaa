"""The guardian's child process that asks Pacemaker's scheduler which node it would promote."""
