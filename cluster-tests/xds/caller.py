"""caller.py TARGET HELD: makes calls in a loop, and prints `ok NAME` or `failed …` for each. The callers in other languages do the same.

Before each call, it opens HELD more calls that never end.
"""

import sys
import time

import grpc

channel = grpc.insecure_channel(sys.argv[1])
held = []
while True:
    held += [channel.unary_unary("/pay.Pay/Hold").future(b"") for _ in range(int(sys.argv[2]))]
    try:
        print("ok", channel.unary_unary("/pay.Pay/Who")(b"")[2:].decode(), flush=True)
    except grpc.RpcError as error:
        print("failed", error.code().name, repr(error.details()), flush=True)
    time.sleep(0.01)
