"""caller.py TARGET HELD: makes calls in a loop, and prints `ok NAME` or `failed …` for each. The callers in other languages do the same.

Before each call, it opens HELD more calls that never end.

With further arguments SHARD:KEY, it increments these keys in turn at the workers of examples/counter, and prints `ok KEY COUNT`.
These calls are wait-for-ready, unless WAIT_FOR_READY is `false`.
"""

import itertools
import os
import sys
import time

import grpc
from google.protobuf.wrappers_pb2 import Int64Value, StringValue

channel = grpc.insecure_channel(sys.argv[1])
held = []
keys = itertools.cycle(sys.argv[3:])


def who() -> str:
    return channel.unary_unary("/pay.Pay/Who")(b"")[2:].decode()


def increment() -> str:
    shard, key = next(keys).split(":")
    call = channel.unary_unary("/counter.Counter/Increment", StringValue.SerializeToString, Int64Value.FromString)
    count = call(StringValue(value=key), metadata=[("roster-shard", shard)], wait_for_ready=os.getenv("WAIT_FOR_READY") != "false")
    return f"{key} {count.value}"


while True:
    held += [channel.unary_unary("/pay.Pay/Hold").future(b"") for _ in range(int(sys.argv[2]))]
    try:
        print("ok", increment() if sys.argv[3:] else who(), flush=True)
    except grpc.RpcError as error:
        print("failed", error.code().name, repr(error.details()), flush=True)
    time.sleep(0.01)
