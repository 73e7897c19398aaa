"""What only foodctl does beside Pacemaker's own work: it runs the resource agent, and sets temporary constraints."""
