"""The generators behind deploy/dev/generate. Each module returns the text of files that are derived from the code."""
