"""The path that `foodctl lock` of food 0.5.0 and 0.6.0 imports late, when an upgrade may have replaced the files."""

from food.foodctl.lock.supervisor import SupervisedCommand as SupervisedCommand
