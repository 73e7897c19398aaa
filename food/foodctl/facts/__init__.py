"""What foodctl adds to food/pacemaker/facts: the status of food's daemons, and the causes of an outage."""
