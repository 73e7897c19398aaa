"""The path that `foodctl member add` of food 0.4.0 imports late, when an upgrade may have replaced the files."""

from food.foodctl.facts.gather import read_cluster as read_cluster
