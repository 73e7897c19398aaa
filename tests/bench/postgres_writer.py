"""Inserts rows into PostgreSQL on one host whenever that host accepts writes, and prints each committed one.

Usage: postgres_writer.py CONNECTION_STRING

A row's value is the monotonic time before its insert. Each line has that value, and the time after the commit.
"""

import contextlib
import sys
import time

import psycopg2

PERIOD_S = 0.1


def insert_until_error(connection_string: str) -> None:
    with contextlib.closing(psycopg2.connect(connection_string)) as connection:
        connection.autocommit = True
        while True:
            value = time.monotonic_ns()
            connection.cursor().execute("INSERT INTO commits VALUES (%s)", [value])
            print(value, time.monotonic())
            time.sleep(PERIOD_S)


def main(connection_string: str) -> None:
    while True:
        with contextlib.suppress(psycopg2.Error):
            insert_until_error(connection_string)
        time.sleep(PERIOD_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
