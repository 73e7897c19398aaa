"""Issue the gateway's certificate for etcd_cert=auto, anew whenever the node's addresses or the secret change.

Invariant: only root ever holds the key of the cluster's certificate authority (CA). A child of the guardian signs, and
leaves the gateway its own key and the certificates in the run directory.
"""

import socket
from collections.abc import Mapping

from food.conditions.catalog import Code, Condition
from food.guardian.child_task import ChildTask
from food.guardian.daemon_process import AUTHORITY_SEED
from food.guardian.processes import Owner
from food.guardian.run_directory import AUTHORITY_FILE, CERTIFICATE_FILE, RunDirectory

RETRY_S = 2.0
ISSUED = "issued"


class NodeCertificate:
    def __init__(self, files: RunDirectory, owner: Owner) -> None:
        self._files, self._owner = files, owner
        self._task = ChildTask()
        self._retry_at = 0.0
        # Each of these is the name of a secret, followed by hosts. It is empty for no certificate.
        self._wanted: list[str] = []
        self._in_progress: list[str] = []
        self._issued: list[str] = []
        self._error = ""

    @property
    def is_pending(self) -> bool:
        return bool(self._wanted) and self._wanted != self._issued

    @property
    def condition(self) -> Condition | None:
        if not self.is_pending or not self._error:
            return None
        return Code.GATEWAY_DEGRADED(detail=f"its certificate cannot be issued: {self._error}")

    def parameters(self) -> dict[str, str]:
        """Return the values that stand for etcd_cert=auto."""
        own = self._files.file(CERTIFICATE_FILE)
        return {"etcd_cert": own, "etcd_key": own, "etcd_ca": self._files.file(AUTHORITY_FILE)}

    def request(self, keys: Mapping[str, str] | None, hosts: list[str], now: float) -> None:
        """Have a certificate for these hosts issued, or none without `keys`. Call this in every loop iteration."""
        self._wanted = [keys["name"], *hosts] if keys else []
        if keys and self.is_pending and not self._task.is_running and now >= self._retry_at:
            self._in_progress, self._issued = self._wanted, []
            self._retry_at = now + RETRY_S
            self._task.start(lambda: self._issue(bytes.fromhex(keys[AUTHORITY_SEED]), hosts))

    def on_child_exit(self, pid: int) -> bool:
        result = self._task.on_child_exit(pid)
        if result == ISSUED:
            self._issued = self._in_progress
            self._error, self._retry_at = "", 0.0
        elif result is not None:
            self._error = result or "the process failed or was killed"
        return result is not None

    def cancel(self) -> None:
        self._task.cancel()

    def _issue(self, seed: bytes, hosts: list[str]) -> str:
        """Write the files, and return ISSUED or an error. Runs in the child."""
        names = [name for host in (*hosts, socket.gethostname()) if (name := host.lower().removesuffix("."))]
        try:
            from food.shared.security.authority import Authority

            authority = Authority.from_seed(seed)
            node = authority.issue_node(["localhost", "::1", *names, names[-1].partition(".")[0]])
            self._files.write_private(AUTHORITY_FILE, authority.pem(), self._owner)
            self._files.write_private(CERTIFICATE_FILE, node.certificate + node.key, self._owner)
        except ImportError as error:
            return f"{error}: install python3-cryptography"
        except (OSError, ValueError) as error:
            return str(error)
        return ISSUED
