"""The settings of Pacemaker and Corosync, interpreted as those programs do."""
