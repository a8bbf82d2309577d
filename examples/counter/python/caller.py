"""Increments a random key every 20 ms. Roster's router finds the owner of each key, and grpcio calls it."""

import functools
import os
import random
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
from google.protobuf.wrappers_pb2 import Int64Value, StringValue
from roster_client import Client, NotConnected, NotOwner, RosterError, Route, Router

TIMEOUT_SECONDS = 30


@functools.lru_cache
def channel_to(address: str) -> grpc.Channel:
    # With gRPC's default backoff, a worker that restarts at this address could be unreachable for two minutes.
    # The minimum is also the timeout for connecting.
    return grpc.insecure_channel(address, [("grpc.min_reconnect_backoff_ms", 1000), ("grpc.max_reconnect_backoff_ms", 1000)])


def send(key: str, route: Route) -> int:
    """Makes one attempt. Raises NotConnected or NotOwner only if it had no effect, so that the router may retry it."""
    channel = channel_to(route.address)
    method = channel.unary_unary("/counter.Counter/Increment", StringValue.SerializeToString, Int64Value.FromString)
    try:
        return method(StringValue(value=key), timeout=TIMEOUT_SECONDS).value
    except grpc.RpcError as error:
        if "roster-not-owner" in dict(error.trailing_metadata()):
            raise NotOwner() from error
        # The status UNAVAILABLE does not say whether the call was sent. Only this message does.
        if error.details().startswith("failed to connect to all addresses"):
            raise NotConnected(error.details()) from error
        raise


def increment(router: Router, key: str) -> None:
    try:
        count = router.call(key, functools.partial(send, key), TIMEOUT_SECONDS)
        sys.stdout.write(f"ok {key} {count}\n")
    except grpc.RpcError as error:
        sys.stdout.write(f"failed {key} {error.code().name}: {error.details()}\n")
    except RosterError as error:
        sys.stdout.write(f"failed {key} {error}\n")


def main() -> None:
    signals = []
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda number, _: signals.append(number))
    sys.stdout.reconfigure(line_buffering=True)
    client = Client(
        os.environ.get("ROSTER_ENDPOINT", "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403"),
        ca_file=os.environ.get("ROSTER_CA_FILE"),
        token_file=os.environ.get("ROSTER_TOKEN_FILE"),
        app="python-caller",
    )
    # There are enough threads that the calls which wait for an owner do not hold up the others.
    with Router(client, "counter") as router, ThreadPoolExecutor(50 * TIMEOUT_SECONDS) as calls:
        while not signals:
            calls.submit(increment, router, f"key-{random.randrange(200)}")
            time.sleep(0.02)


if __name__ == "__main__":
    main()
