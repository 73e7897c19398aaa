"""What a start checks (validation.py, preflight.py), and what it remembers of earlier ones: values, and the store."""
