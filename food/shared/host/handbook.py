"""Find this installation's copy of the handbook, whose pages food's messages cite."""

import os

PACKAGED_DIRECTORY = "/usr/share/doc/food/deploy/handbook"  # of the deb and RPM packages


def directory() -> str:
    package = os.path.abspath(f"{os.path.dirname(__file__)}/../..")
    in_wheel = f"{package}/install/deploy/handbook"  # `food install` copies it to the same place
    in_checkout = f"{os.path.dirname(package)}/deploy/handbook"
    for candidate in (in_wheel, in_checkout):
        if os.path.isdir(candidate):
            return candidate
    return PACKAGED_DIRECTORY


def help_line() -> str:
    return f"The handbook that messages cite is in {directory()}"
