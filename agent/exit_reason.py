"""Report an exit reason, shortened so that Pacemaker does not cut off its remedy.

A message ends with its remedy. Only an alternative (". Or, " or "; else ") or a detail in parentheses may follow.
"""

import os
import sys

# EXIT_REASON_MAX_LEN in Pacemaker's lib/services/services_linux.c, up to 3.0.1.
EXIT_REASON_BYTES_MAX = 128
WORD_CHARS_MAX = 26  # a longer word is a value, and may be abbreviated like a path
ABBREVIATED_CHARS_MIN = 16
BEGINNING_BYTES = 42  # kept of a text that is too long even with abbreviations; the rest is for its end
GAP = "..."
# These introduce another message, and can be left out.
NOT_RUNNING = "the daemon is not running: "
NOT_RESTARTED = "it did not start with the new parameters: "
NOT_STARTED = "the daemon did not start: "
START_TIMED_OUT = "food's start timed out: "
NOT_RELOADED = "could not apply the new parameters: "


def ocf_exit_reason(text: str) -> None:
    """Set the text that Pacemaker shows beside a failed action. If that is shortened, print the whole text first."""
    # Pacemaker 2.1.5 writes malformed XML after any character other than printable ASCII.
    whole = "".join(char if " " <= char <= "~" else ascii(char)[1:-1] for char in " ".join(text.split()))
    short = fit_exit_reason(whole)
    if short != whole:
        print(f"food: {whole}", file=sys.stderr)
    print(os.environ.get("OCF_EXIT_REASON_PREFIX", "ocf-exit-reason:") + short, file=sys.stderr)


def fit_exit_reason(text: str) -> str:
    """Shorten an ASCII message to Pacemaker's limit, giving up the least important parts first."""
    for introduction in (NOT_RUNNING, NOT_RESTARTED, NOT_STARTED, START_TIMED_OUT, NOT_RELOADED):
        if excess_bytes(text) > 0:
            text = text.removeprefix(introduction)
    while excess_bytes(text) > 0 and without_afterthought(text) != text:
        text = without_afterthought(text)
    words = text.split(" ")
    for index, word in enumerate(words):  # from the left, because a path in the remedy is the most useful one
        excess = excess_bytes(" ".join(words))
        if excess > 0 and len(word) > (ABBREVIATED_CHARS_MIN if "/" in word else WORD_CHARS_MAX):
            kept = max(ABBREVIATED_CHARS_MIN, len(word) - excess) - len(GAP)
            words[index] = word[: kept // 3] + GAP + word[kept // 3 - kept :]
    text = " ".join(words)
    if excess_bytes(text) <= 0:
        return text
    beginning = text[:BEGINNING_BYTES].rsplit(" ", 1)[0] + f" {GAP} "
    end = text[excess_bytes(beginning) :].split(" ", 1)[-1]
    return beginning + end


def excess_bytes(text: str) -> int:
    return len(text) - EXIT_REASON_BYTES_MAX


def without_afterthought(text: str) -> str:
    """Remove an alternative remedy, or else a detail in parentheses, from the end of a message."""
    for separator in (". Or, ", "; else "):
        if separator in text:
            return text.rpartition(separator)[0]
    depth = 0
    for index in range(len(text) - 1, 0, -1):
        depth += (text[index] == ")") - (text[index] == "(")
        if depth <= 0:
            return text[: index - 1] if text[index - 1 : index + 1] == " (" else text
    return text
