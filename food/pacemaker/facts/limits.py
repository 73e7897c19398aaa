"""Limits that foodctl's argument parser needs without loading the facts."""

FENCE_S_MAX = 600  # the largest value of `foodctl setup --fence-s`
