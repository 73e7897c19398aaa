"""The guardian: the daemon's parent process, which runs as root and talks to Pacemaker and Corosync on its behalf.

Start with the main loop in guardian.py. The handbook's glossary defines the terms.

decisions (pure)      reconciler, adaptive_timeout, controllers/
cluster CLI tools     cli_runner, cleanup; food/pacemaker has their command lines and parsers
processes             daemon_process, daemon_link, gateway_process, crash_reporter, child_task, processes, pauses
parameters, start-up  __main__, startup/
run files             run_directory, locks, adoption
without Pacemaker     standalone, which replaces the guardian for `food dev` and `food witness serve`
"""
