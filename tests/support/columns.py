"""An independent encoder of the pages that the query `columns` returns."""


def to_columns(rows):
    numbers = b"".join(number.to_bytes(8, "big", signed=True) for row in rows for number in row[2:])
    return [row[0] for row in rows], [row[1] for row in rows], numbers
