#!/usr/bin/python3
"""Run an Ansible module on a node as python3 does, but cache the bytecode of the libraries that come with it.

Every task brings them as sources in a zip archive, and compiling those takes longer than the rest of a typical task.
"""

import hashlib
import marshal
import os
import sys
import zipimport

CACHE = "/run/ansible-bytecode"  # a node runs one task at a time
compile_source = zipimport._compile_source


def compile_once(path, source, *more):
    cached = f"{CACHE}/{hashlib.sha256(source).hexdigest()}"
    if not os.path.exists(cached):
        with open(f"{cached}.new", "wb") as file:
            marshal.dump(compile_source(path, source, *more), file)
        os.replace(f"{cached}.new", cached)
    with open(cached, "rb") as file:
        return marshal.loads(file.read())


if sys.argv[1:]:  # with pipelining, a module comes on standard input
    os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
os.makedirs(CACHE, exist_ok=True)
zipimport._compile_source = compile_once
sys.path[0] = ""
exec(compile(sys.stdin.buffer.read(), "<stdin>", "exec"), {"__name__": "__main__", "__file__": "<stdin>"})
