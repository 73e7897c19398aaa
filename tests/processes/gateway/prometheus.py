"""A real Prometheus that scrapes and evaluates its rules every second, and queries of its API."""

from __future__ import annotations

import json
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S

RULES = ROOT / "deploy" / "monitoring" / "alerts.yml"
LISTEN = "127.0.0.1:23792"


@contextmanager
def prometheus(directory: Path, targets: list[str], *more_rules: Path, job: str = "food") -> Iterator[None]:
    """Run Prometheus during the body, with food's own rules and `more_rules`."""
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(path) for path in (RULES, *more_rules)],
        "scrape_configs": [{"job_name": job, "static_configs": [{"targets": targets}]}],
    }
    (directory / "prometheus.yml").write_text(json.dumps(config))
    options = [f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/data"]
    with (directory / "log").open("w") as log:
        process = subprocess.Popen(["prometheus", *options, f"--web.listen-address={LISTEN}"], stderr=log)
        try:
            yield
        finally:
            process.terminate()
            process.wait()


def ask(path: str, **parameters: str) -> Any:
    url = f"http://{LISTEN}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
    with urllib.request.urlopen(url, timeout=HANG_TIMEOUT_S) as answer:
        return json.load(answer)["data"]


def scraped() -> set[str]:
    try:
        return set(ask("label/__name__/values"))
    except urllib.error.HTTPError as error:  # Prometheus is still starting
        error.close()
        return set()
    except OSError:
        return set()
