"""The guardian (root): the daemon's parent, which talks to Pacemaker and Corosync for it.

Begin with guardian.py, the loop. ../GLOSSARY.md explains the words.

decisions (pure)      reconciler, patience, controllers/
the cluster's tools   pacemaker, node_state, tool_runner, clearing
processes             daemon_process, daemon_link, gateway_process, successor, child_task, processes, pauses
parameters, start-up  __main__, parameters, startup/
run files             run_directory, locks, adoption
"""
