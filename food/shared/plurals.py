"""Format a number with its noun in the singular or plural."""


def pluralize(number: int, noun: str, *, grouped: bool = True) -> str:
    """Format a count with its noun, as in "1 key" or "2,000 keys". `grouped=False` omits thousands separators."""
    return f"{number:{',' if grouped else ''}} {noun}{'' if number == 1 else 's'}"
