"""Etcd's errors: gRPC's status code and the exact text, which clients compare."""

from __future__ import annotations

import traceback

from food.client.errors import FoodError, OutcomeUnknown, TooLarge, Unavailable
from food.conditions.refusals import Reason

# gRPC's status codes
CANCELLED, UNKNOWN, INVALID_ARGUMENT, NOT_FOUND, RESOURCE_EXHAUSTED, FAILED_PRECONDITION = 1, 2, 3, 5, 8, 9
OUT_OF_RANGE, UNIMPLEMENTED, INTERNAL, UNAVAILABLE = 11, 12, 13, 14
PERMISSION_DENIED, UNAUTHENTICATED = 7, 16


class EtcdError(Exception):
    """The request was refused, or its outcome is unknown."""

    def __init__(self, code: int, text: str, reason: str = ""):
        super().__init__(code, text)
        self.code, self.text = code, text
        self.reason = reason  # food's

    def copy(self) -> EtcdError:
        """Return the same error without a traceback.

        Store or raise a copy wherever the traceback's frames would refer to the error's holder, which is a cycle.
        """
        return EtcdError(self.code, self.text, self.reason)


Refusal = tuple[int, str]  # the arguments of EtcdError


def _known(code: int, text: str) -> Refusal:
    return code, f"etcdserver: {text}"


def refuse_if(condition: object, refusal: Refusal) -> None:
    if condition:
        raise EtcdError(*refusal)


NO_KEY = _known(INVALID_ARGUMENT, "key is not provided")
KEY_NOT_FOUND = _known(INVALID_ARGUMENT, "key not found")
VALUE_GIVEN = _known(INVALID_ARGUMENT, "value is provided")
LEASE_GIVEN = _known(INVALID_ARGUMENT, "lease is provided")
TOO_MANY_OPS = _known(INVALID_ARGUMENT, "too many operations in txn request")
DUPLICATE_KEY = _known(INVALID_ARGUMENT, "duplicate key given in txn request")
SORT_OPTION = _known(INVALID_ARGUMENT, "invalid sort option")
TOO_LARGE = _known(INVALID_ARGUMENT, "request is too large")
NO_LEASE = _known(NOT_FOUND, "requested lease not found")
TOO_MANY_REQUESTS = _known(RESOURCE_EXHAUSTED, "too many requests")
NO_SPACE = _known(RESOURCE_EXHAUSTED, "mvcc: database space exceeded")
LEASE_EXISTS = _known(FAILED_PRECONDITION, "lease already exists")
NO_AUTH = _known(FAILED_PRECONDITION, "authentication is not enabled")
COMPACTED = _known(OUT_OF_RANGE, "mvcc: required revision has been compacted")
FUTURE_REVISION = _known(OUT_OF_RANGE, "mvcc: required revision is a future revision")
TTL_TOO_LARGE = _known(OUT_OF_RANGE, "too large lease TTL")
TIMED_OUT = _known(UNAVAILABLE, "request timed out")  # the outcome is unknown
NO_LEADER = _known(UNAVAILABLE, "no leader")
STOPPED = _known(UNAVAILABLE, "server stopped")  # for watches: at "no leader", Go's and Java's clients give them up
LOGIN_FAILED = _known(INVALID_ARGUMENT, "authentication failed, invalid user ID or password")
NO_PERMISSION_GIVEN = _known(INVALID_ARGUMENT, "permission not given")
BAD_MANAGEMENT = _known(INVALID_ARGUMENT, "invalid auth management")
# Clients log in and repeat the call after the first two, so these must mean that nothing was executed.
NO_USER = _known(INVALID_ARGUMENT, "user name is empty")
STALE_LOGIN = _known(UNAUTHENTICATED, "invalid auth token")
DENIED = _known(PERMISSION_DENIED, "permission denied")
DENIALS = {NO_USER: "InvalidArgument", STALE_LOGIN: "Unauthenticated", DENIED: "PermissionDenied"}  # with gRPC's names

# The reasons for which an older daemon refuses a query that it does not know. To a user it says that this needs root.
UNSUPPORTED_REASONS = Reason.UNKNOWN_OPERATION, Reason.NEEDS_ROOT

BY_CODE = {  # the codes of food's daemons
    "no_key": KEY_NOT_FOUND,
    "no_lease": NO_LEASE,
    "lease_exists": LEASE_EXISTS,
    "compacted": COMPACTED,
    "future": FUTURE_REVISION,
    "no_space": NO_SPACE,
}
BY_REASON: dict[str, Refusal] = {
    Reason.VALUE_SIZE: TOO_LARGE,
    Reason.DUPLICATE_KEY: DUPLICATE_KEY,
    Reason.NO_USER: NO_USER,
    Reason.EMPTY_USER: NO_USER,
    Reason.OLD_LOGIN: STALE_LOGIN,
    Reason.PERMISSION: DENIED,
    Reason.ROOT_NEEDED: BAD_MANAGEMENT,
    Reason.BAD_PERMISSION: BAD_MANAGEMENT,
    Reason.EMPTY_ROLE: _known(INVALID_ARGUMENT, "role name is empty"),
    Reason.NO_ROOT_USER: _known(FAILED_PRECONDITION, "root user does not exist"),
    Reason.NO_ROOT_ROLE: _known(FAILED_PRECONDITION, "root user does not have root role"),
    Reason.USER_EXISTS: _known(FAILED_PRECONDITION, "user name already exists"),
    Reason.NO_SUCH_USER: _known(FAILED_PRECONDITION, "user name not found"),
    Reason.ROLE_EXISTS: _known(FAILED_PRECONDITION, "role name already exists"),
    Reason.NO_SUCH_ROLE: _known(FAILED_PRECONDITION, "role name not found"),
    Reason.ROLE_NOT_GRANTED: _known(FAILED_PRECONDITION, "role is not granted to the user"),
    Reason.PERMISSION_NOT_GRANTED: _known(FAILED_PRECONDITION, "permission is not granted to the role"),
}


def to_etcd_error(error: FoodError | EtcdError) -> EtcdError:
    """Etcd's error for one of food's."""
    if isinstance(error, EtcdError):
        return error
    reason = error.reason
    if reason in BY_REASON:
        return EtcdError(*BY_REASON[reason], error.detail)
    if error.code == "too_large" or reason == Reason.KEY_SIZE:
        return EtcdError(INVALID_ARGUMENT, f"food: {error}", reason)  # a limit that etcd does not have
    if reason == Reason.IMPORTING:  # as in a failover, clients may try again
        return EtcdError(UNAVAILABLE, f"food: {error}", reason)
    if error.code in BY_CODE:
        return EtcdError(*BY_CODE[error.code])
    match error:
        case OutcomeUnknown():
            return EtcdError(*TIMED_OUT)
        case Unavailable():
            return EtcdError(*NO_LEADER)
        case TooLarge():
            return EtcdError(*TOO_LARGE)
    return EtcdError(UNKNOWN, f"food: {error}", reason)


def internal_error(error: Exception) -> EtcdError:
    """For a bug in this program. The guardian logs the traceback."""
    if isinstance(error, MemoryError):  # as for a write that has timed out, the outcome is unknown
        return EtcdError(UNAVAILABLE, "food: the gateway lacks the memory for this call: ask for less at a time")
    traceback.print_exception(error)
    return EtcdError(INTERNAL, f"food: the gateway failed, please report it: {type(error).__name__}: {error}")
