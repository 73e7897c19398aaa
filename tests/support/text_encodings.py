"""The same text as editors, shells and transfers save it."""

from __future__ import annotations

import codecs


def _crlf(text):
    return text.replace("\n", "\r\n")


FORMS = {
    "clean": lambda text: text.encode(),
    "crlf": lambda text: _crlf(text).encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "bom": lambda text: codecs.BOM_UTF8 + text.encode(),
    "bom and crlf": lambda text: codecs.BOM_UTF8 + _crlf(text).encode(),
    "utf-16": lambda text: codecs.BOM_UTF16_LE + _crlf(text).encode("utf-16-le"),
    "utf-16 big-endian": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "utf-16 without a mark": lambda text: text.encode("utf-16-le"),
    "utf-32": lambda text: text.encode("utf-32"),
    "no last line end": lambda text: text.rstrip("\n").encode(),
    "blank lines": lambda text: ("\n" + text.replace("\n", "\n\n")).encode(),
    "trailing spaces": lambda text: text.replace("\n", " \t\n").encode(),
}
