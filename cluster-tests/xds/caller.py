"""caller.py TARGET: makes calls in a loop, and prints `ok NAME` or `failed …` for each. The callers in other languages do the same."""

import sys
import time

import grpc

who = grpc.insecure_channel(sys.argv[1]).unary_unary("/pay.Pay/Who")
while True:
    try:
        print("ok", who(b"")[2:].decode(), flush=True)
    except grpc.RpcError as error:
        print("failed", error.code().name, repr(error.details()), flush=True)
    time.sleep(0.01)
