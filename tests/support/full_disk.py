"""The daemon on a disk that is nearly full."""

from __future__ import annotations

import sys
from typing import Any

from food.daemon.__main__ import main
from food.daemon.store import Store

_open = Store.__init__


def _open_nearly_full(self: Store, *arguments: Any, **named: Any) -> None:
    _open(self, *arguments, **named)
    self._db.execute("PRAGMA max_page_count=100")


Store.__init__ = _open_nearly_full  # type: ignore[method-assign,assignment]  # replaced
sys.exit(main())
