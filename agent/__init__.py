"""The modules of the OCF resource agent. Start with the script `food`, which has the actions.

ocf             exit codes, Pacemaker's environment, and the action's deadline
parameters      the table of resource parameters
command_line    the guardian's command line, built from the parameters
run_directory   the locks and files that the agent shares with the guardian
processes       starting, waiting for and signaling processes
background      jobs that outlive the action, and Pacemaker's command-line tools
daemon_client   requests to the daemon
diagnosis       why the daemon is not running
startup         starting the guardian, or adopting one that systemd started
shutdown        stopping the guardian, or releasing it
late_mount      another start once the store's file system is mounted
restart         the restart for changed parameters that Pacemaker omits
workarounds     the other workarounds for Pacemaker's behavior

A failed stop fences the node, so the installed agent is one file: food/install/agent_bundle.py pastes each module in
place of its first import. That sets the rules here, and tests/unit/test_install.py checks them:

- Import with `from agent.MODULE import NAME`, at the top level and without `as`. Import nothing from `food`.
- All modules share one namespace, so top-level names must be unique.
- Every failover waits for the agent. Import only built-in modules at the top level, and others where they are needed.
- Python 3.6 must be able to parse the code, so that it gets as far as the message that it is too old.
"""
