"""Only for upgrades: a running gateway of 0.2.0 imports this name at its first connection by gRPC.

It cannot go on with the files of another version. So it starts again in the same process, and the client reconnects.
"""

import os
import sys

if "food.gateway.connection" in sys.modules:  # 0.2.0's name of listen/connection.py
    os.execv(sys.executable, sys.orig_argv)
