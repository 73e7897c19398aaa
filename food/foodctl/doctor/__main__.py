"""The path that a guardian of food 0.8.0 or older starts after an upgrade has replaced the files."""

from food.pacemaker.__main__ import main as main
