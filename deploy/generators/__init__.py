"""The generators behind deploy/manual. Each module returns the text of files that are derived from the code."""
