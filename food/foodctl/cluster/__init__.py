"""The one view of Pacemaker and the daemons by which the commands decide, and the wait for it. Begin with view.py."""
