"""The path by which a daemon starts its scrubber process, even after another release has replaced the files."""

from food.daemon.scrub.process import main as main
