"""The path that `foodctl member add` of food 0.4.0 imports late, when an upgrade may have replaced the files."""

from food.foodctl.doctor.checks.consensus import too_short as too_short
