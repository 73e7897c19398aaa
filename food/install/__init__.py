"""`food install`: install food on a cluster node. deploy/install and deploy/package run the same code.

files.py        which file goes where
durable.py      syncs files, and replaces a directory atomically
agent_bundle.py joins the agent's modules into one file
agent_launcher.py  the shell launcher that precedes the installed agent
python.py       whether a Python can run food
upgrade_check.py  whether this version may replace the installed one
node.py         what else a node needs: the user, the data directory, systemd, fapolicyd and firewalld
offline.py      installs from a bundle of wheels, without pip or a network

The installation is always a copy, even if pip installed food. So the agent, guardian and daemon always change together,
and `pip install --upgrade` or `pip uninstall` cannot take food away from under Pacemaker.
"""


class Refused(Exception):
    """The installation or removal cannot proceed, because a check or one of its steps failed.

    Earlier steps may already have changed the node. The message gives the reason and, where one is known, the remedy.
    """
