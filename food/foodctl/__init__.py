"""The administration CLI `foodctl`, which uses the client library for food and the CLI tools for Pacemaker."""
