"""deploy/demo: start a Pacemaker cluster with food, and inject one fault after another under load. Needs root."""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path[:1] = [str(ROOT), str(ROOT / "tests")]  # in place of this folder, whose lab.py would hide the package

from lab import LabError, packages


def main() -> int:
    parser = argparse.ArgumentParser(prog="demo", description=__doc__)
    parser.add_argument("--report", type=Path, metavar="FILE", help="write the results to FILE as JSON")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="plot acknowledged writes over time as SVG")
    parser.add_argument("--nodes", type=int, default=2, help="cluster size; two nodes get a witness (default: 2)")
    parser.add_argument("--events", default="", metavar="A,B,…", help="inject only these events, in this order")
    parser.add_argument(
        "--watch", type=float, default=20, metavar="SECONDS", help="how long to observe each event (default: 20)"
    )
    parser.add_argument(
        "--floors",
        action="store_true",
        help="also measure Pacemaker's failover times without food (five times each with --events)",
    )
    parser.add_argument("--keep", action="store_true", help="leave the cluster running at the end")
    parser.add_argument(
        "--name", default="demo", help="name of the lab; labs with different names can run at once (default: demo)"
    )
    options = parser.parse_args()
    try:
        packages.require_root()
        packages.ensure((*packages.LAB, *packages.FOOD, "etcd-client"))
        from lab import demo  # imports pyzmq, which may have just been installed

        default_events = demo.TWO_NODE_EVENTS if options.nodes == 2 else demo.EVENTS
        events = [event for event in options.events.split(",") if event] or default_events
        if unknown := set(events) - set(demo.EVENT_DESCRIPTIONS):
            parser.error(
                f"unknown event {', '.join(sorted(unknown))}; choose from {', '.join(demo.EVENT_DESCRIPTIONS)}"
            )
        if options.nodes != 2 and (only := set(events) & demo.TWO_NODE_ONLY):
            parser.error(f"{', '.join(sorted(only))}: requires --nodes 2")
        baseline_rounds = (5 if options.events else 1) if options.floors else 0
        with tempfile.TemporaryDirectory(prefix="food-demo-") as directory:
            report = demo.run(
                Path(directory),
                options.name,
                events,
                baseline_rounds,
                options.keep,
                options.plot,
                options.nodes,
                options.watch,
            )
        if options.report:
            demo.write_report(options.report, report)
        return 1 if report["lost"] or report["duplicated"] or report["stale_reads"] else 0
    except LabError as error:
        print(f"demo: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("demo: interrupted; the cluster was torn down", file=sys.stderr)
        return 130


if __name__ == "__main__":
    sys.exit(main())
