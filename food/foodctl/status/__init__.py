"""`foodctl status`, `history` and `check` (commands.py), and `foodctl collect` (collect.py).

These commands use the doctor. What the doctor shares with them is in food/foodctl/health.
"""
