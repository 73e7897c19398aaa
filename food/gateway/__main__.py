"""The gateway as a process. Its guardian starts it, and starts it again if it ends."""

from __future__ import annotations

import argparse
import asyncio
import sys
from importlib.util import find_spec

EXIT_ARGUMENTS, EXIT_INSTALLED = 2, 5


def options() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="food.gateway", description="etcd's v3 API in front of food")
    parser.add_argument("--daemons", required=True, help="this node's client.sock, and the others' HOST:PORT")
    parser.add_argument("--addresses", default="", help="where to listen besides loopback, separated by commas")
    parser.add_argument("--port", type=int, default=2379, help="0: none")
    parser.add_argument("--metrics-port", type=int, help="for /metrics and the health pages, without any keys")
    parser.add_argument(
        "--local", choices=("open", "group", "certificate"), default="open", help="who is served on loopback"
    )
    parser.add_argument("--hosts", default="", help="more names of this node on loopback, separated by commas")
    parser.add_argument("--progress-s", type=int, help="between progress reports to quiet watches (default 600)")
    parser.add_argument("--cert", help="certificate (PEM)")
    parser.add_argument("--key", help="its key (PEM)")
    parser.add_argument("--ca", help="the authority that signs the clients' certificates (PEM)")
    parser.add_argument("--crl", help="the certificates that were withdrawn (PEM or DER)")
    parser.add_argument("--tls12", action="store_true", help="allow TLS 1.2, too")
    parser.add_argument(
        "--plaintext", action="store_true", help="ask for no certificates: whoever reaches the port can read and write"
    )
    parser.add_argument(
        "--beats", action="store_true", help="send heartbeats to the guardian, which reads standard error"
    )
    parser.add_argument("--check", action="store_true", help="load the modules and the certificates, and exit")
    return parser


def main() -> int:
    args = options().parse_args()
    if args.port and find_spec("hpack") is None:
        print("etcd_port needs the module hpack: install python3-hpack", file=sys.stderr)
        return EXIT_INSTALLED
    if args.check and args.metrics_port and find_spec("prometheus_client") is None:
        print("metrics_port needs the module prometheus_client: install python3-prometheus-client", file=sys.stderr)
        return EXIT_INSTALLED
    if args.check:
        return check(args)
    from food.gateway.serve import new_event_loop, serve

    try:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(serve(args))
    except* Exception as errors:
        error: BaseException = errors
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        print(f"{type(error).__name__}: {error}", file=sys.stderr)
    return 1


def check(args: argparse.Namespace) -> int:
    from food.gateway.listen.local_users import check_kernel
    from food.gateway.listen.revocation import read_crl
    from food.gateway.listen.tls import context

    try:
        if args.cert:
            context(args.cert, args.key, args.ca, args.tls12)
        if args.crl:
            read_crl(args.crl)
        if args.port and args.local == "group":
            check_kernel()
    except OSError as error:
        print(error, file=sys.stderr)
        return EXIT_ARGUMENTS
    return 0


if __name__ == "__main__":
    sys.exit(main())
