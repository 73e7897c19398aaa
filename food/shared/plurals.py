"""Format a number with its noun in the singular or plural."""


def pluralize(number: int, noun: str, *, grouped: bool = True) -> str:
    """1 key, 2,000 keys. Without `grouped`, 2000 keys."""
    return f"{number:{',' if grouped else ''}} {noun}{'' if number == 1 else 's'}"
