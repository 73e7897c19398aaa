"""The rules by which one of two members continues alone, and the proof that its peer has terminated."""
