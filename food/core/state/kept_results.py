"""Shrink a transaction's result to what its session keeps for retries, and expand it again.

Sessions are replicated, so every node must shrink a result in the same way.
"""

from __future__ import annotations

from typing import Any

import msgpack

from food.core.state.commands import Result
from food.core.state.transaction import SHORT_PARTS_MAX

RESULT_BYTES_MAX = 1024  # of the results of a transaction's operations
AT_REVISION = 255  # among results of one byte each, this stands for the transaction's revision


def shrink(result: Result) -> Result:
    """Return a transaction's result as its session keeps it.

    The revision, and which branch ran, are always kept. The results of the operations become None if they are large.
    Those of a long list of puts and deletions are kept as one byte each, so that they fit.
    """
    if result.status != 0:
        return result
    revision, succeeded, op_results = result.value
    if len(op_results) == 1 and type(op_results[0]) is int:
        return result
    # Only long lists get this form, so that the logs of versions without them replay as before.
    if len(op_results) > SHORT_PARTS_MAX and all(_fits_one_byte(one, revision) for one in op_results):
        return Result(0, [revision, succeeded, bytes(AT_REVISION if one == revision else one for one in op_results)])
    # Each row of a range takes at least a byte. Packing 50,000 only to measure them would take long on every node.
    has_long_range = any(type(page) is tuple and len(page[0]) > RESULT_BYTES_MAX for page in op_results)
    if has_long_range or len(msgpack.packb(op_results)) > RESULT_BYTES_MAX:
        return Result(0, [revision, succeeded, None])
    return result


def expand(kept: Result) -> Result:
    """Return the reply to a retry, from the result that a session has kept of any command."""
    match kept:
        case 0, [revision, succeeded, bytes(op_results)]:
            return Result(0, [revision, succeeded, [revision if one == AT_REVISION else one for one in op_results]])
    return kept


def _fits_one_byte(op_result: Any, revision: int) -> bool:
    return type(op_result) is int and (op_result == revision or op_result < AT_REVISION)
