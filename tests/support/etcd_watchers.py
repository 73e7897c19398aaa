"""Watchers run with etcdctl: one on a busy prefix, one on an idle prefix, and a mirror into a real etcd."""

from __future__ import annotations

import contextlib
import json
import subprocess
import time

from support.waiting import eventually

MIRROR, MIRROR_PEER = "127.0.0.1:23798", "http://127.0.0.1:23799"
FLUSH_S = 1.5  # newer changes are replayed from the log at startup, and need no history files
WAIT_S = 90.0  # the Go client backs off before it reconnects


@contextlib.contextmanager
def watchers(start, endpoints, directory, mirror_data):
    """Yield running watchers. `start` works like subprocess.Popen, on the machine where they should run."""
    with contextlib.ExitStack() as stack:
        yield Watchers(start, endpoints, directory, mirror_data, stack)


class Watchers:
    def __init__(self, start, endpoints, directory, mirror_data, stack):
        self._start, self._endpoints, self._directory, self._stack = start, endpoints, directory, stack
        self._processes, self._busy, self._round = {}, [], 0
        etcd = ["etcd", f"--data-dir={mirror_data}", f"--listen-peer-urls={MIRROR_PEER}"]
        self._run("etcd", *etcd, *(f"--{kind}-client-urls=http://{MIRROR}" for kind in ("listen", "advertise")))
        eventually("etcd", lambda: self._etcdctl(MIRROR, "put", "ready", "") == "OK\n", WAIT_S)
        revision = json.loads(self._etcdctl(endpoints, "put", "busy/0", "0", "-w", "json"))["header"]["revision"]
        etcdctl = "etcdctl", f"--endpoints={endpoints}"
        for prefix in ("busy", "idle"):
            self._run(prefix, *etcdctl, "watch", "--prefix", f"{prefix}/", f"--rev={revision + 1}")
        self._run("mirror", *etcdctl, "make-mirror", "--prefix=busy/", MIRROR)
        self.keep_busy()

    def _run(self, name, *argv):
        with (self._directory / f"{name}.out").open("w") as out, (self._directory / f"{name}.err").open("w") as err:
            process = self._processes[name] = self._start([*argv], stdout=out, stderr=err)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)

    def _etcdctl(self, endpoints, *arguments):
        argv = ["etcdctl", f"--endpoints={endpoints}", "--command-timeout=30s", "--dial-timeout=30s", *arguments]
        with (path := self._directory / "etcdctl.out").open("w") as out:
            self._start(argv, stdout=out, stderr=subprocess.STDOUT).wait()
        return path.read_text()

    def _output(self, name):
        for other, process in self._processes.items():
            assert process.poll() is None, (other, (self._directory / f"{other}.err").read_text()[-1000:])
        return (self._directory / f"{name}.out").read_text().split()

    def keep_busy(self):
        """Put one key and delete another, then wait until the watcher and the mirror show exactly these changes."""
        old, new = f"busy/{self._round}", f"busy/{self._round + 1}"
        self._round += 1
        assert self._etcdctl(self._endpoints, "put", new, "x").endswith("OK\n")
        assert self._etcdctl(self._endpoints, "del", old).endswith("1\n")
        self._busy += ["PUT", new, "x", "DELETE", old]
        eventually("the events", lambda: self._output("busy") == self._busy, WAIT_S)
        mirrored = MIRROR, "get", "--prefix", "busy/"
        eventually(
            "the mirror", lambda: self._output("busy") and self._etcdctl(*mirrored).split() == [new, "x"], WAIT_S
        )
        time.sleep(FLUSH_S)

    def check_idle(self):
        """Check that the idle watcher still works. With no events so far, it always resumed from its first revision."""
        assert self._etcdctl(self._endpoints, "put", "idle/key", "x").endswith("OK\n")
        eventually("the idle watcher's event", lambda: self._output("idle") == ["PUT", "idle/key", "x"], WAIT_S)
