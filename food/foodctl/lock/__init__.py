"""The processes that run the command of `foodctl lock` and `elect`. Begin with supervisor.py.

The commands themselves are in food/foodctl/coordination.py.

signal_detector.py  tells whether a signal went to the whole process group
inheritance.py      the process state that the command inherits from foodctl
processes.py        Linux process control
"""
