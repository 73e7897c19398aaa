"""Generate requests whose size is at or just below one of food's limits, so that food must answer as etcd does."""

from random import Random

from support.etcd_model import MAX_TXN_OPS, Compare, Delete, Put, Range, Txn

FIRST, END = b"large/", b"large0"
KEY_BYTES_MAX, VALUE_BYTES_MAX, READ_BYTES_MAX = 8_192, 1_536 * 1_024, 4 * 1_024 * 1_024  # as limits.md has them
ROW_BYTES = 60


def key(number):
    return FIRST + b"%04d" % number


def just_below(r, limit):
    return limit - r.choice([0, 0, 1, r.randrange(limit // 10)])


def long_key_and_value(r):
    long_key = FIRST.ljust(just_below(r, KEY_BYTES_MAX), b"k")
    yield Put(long_key, bytes(just_below(r, VALUE_BYTES_MAX)))
    yield Txn([Compare(long_key, "version", ">", -1)], [Range(long_key), Put(long_key, ignore_value=True)])


def long_list(r):
    count = MAX_TXN_OPS + r.choice([-1, 0, 1])
    yield Txn([Compare(key(0), "version", "=", 0)] * count, [Put(key(number)) for number in range(count)])


def puts_with_previous_values(r):
    count = r.choice([20, 64, 65, 128])
    puts = [Put(key(number), bytes(r.randrange(1_000_000 // count)), prev_kv=True) for number in range(count)]
    yield from [Txn(success=puts)] * 2


def reads_of_own_put(r):
    reads = r.randrange(3, 9)
    value = bytes(just_below(r, READ_BYTES_MAX // reads - ROW_BYTES - len(key(0))))
    ops = [Range(key(0))] * r.randrange(5) + [Put(key(0), value)] + [Range(key(0))] * reads
    yield Txn(success=[*ops, Range(key(1))])


def small_result_of_large_range(r):
    yield from (Put(key(number), bytes([number]) * 1_100_000) for number in r.sample(range(4), 4))
    everything = Range(FIRST, END)
    for ops in r.sample(
        [
            [everything._replace(limit=r.choice([1, 2]))],
            [everything._replace(limit=1, order="descend", target="create_revision")],
            [everything._replace(max_create_revision=1)],
            [Delete(key(1), END), everything],
            [Put(key(0)), Put(key(2)), everything],
        ],
        3,
    ):
        yield Txn([Compare(FIRST, "version", ">", 0, END)], ops)


KINDS = [long_key_and_value, long_list, puts_with_previous_values, reads_of_own_put, small_result_of_large_range]


def near_a_limit(r: Random, model):
    """Yield the steps of one large request, and then those that remove its keys and their history."""
    for op in r.choice(KINDS)(r):
        yield "do", [op]
    yield "do", [Delete(FIRST, END)]
    yield "do", [Put(b"a")]
    yield "compact", [model.revision]
