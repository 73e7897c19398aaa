"""The operator's command `foodctl`. It reaches food by the client library, and Pacemaker by its tools."""
