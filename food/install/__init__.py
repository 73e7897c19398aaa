"""`food install`: makes a node of this machine. deploy/install and deploy/package run the same code.

files.py        which file goes where
agent_bundle.py joins the agent's modules into one file
agent_launcher.py  what is put in front of the agent
python.py       whether a Python can run food
node.py         what else a node needs: the user, the data directory, systemd
hardening.py    what fapolicyd and firewalld need
offline.py      installs from a bundle of wheels, without pip or a network

The installed food is a copy, also of one that pip has installed. So agent, guardian and daemon always change together,
and `pip install --upgrade` or `pip uninstall` cannot take food away from under Pacemaker.
"""


class Refused(Exception):
    """Why food is not installed or removed, with the remedy."""
