"""The guardian (root): the daemon's parent, and the only process that talks to Pacemaker and Corosync.

Begin with guardian.py, the loop. ../GLOSSARY.md explains the words. The other modules fall into five groups:

decisions (pure)      reconciler, watchdog, patience, keeper and each *_keeper, failure_report, corosync
the cluster's tools   pacemaker, node_state, tool_runner, clearing
processes             daemon_process, gateway_process, successor, child_task, processes, pauses
parameters, start-up  __main__, parameters, last_good, preflight, start_check, store_place, had_store
run files             run_directory, locks, adoption
"""
