"""server.py NAME PORT: a gRPC server that responds to each call with its name, as a StringValue.

After SIGTERM it does not tell its callers to go away, because that would hide a drain that completed too early.
Instead it fails each new call for a second, and then exits.
"""

import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import grpc

name, port = sys.argv[1:]
stopped = False


def who(_: bytes, context: grpc.ServicerContext) -> bytes:
    if stopped:
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, f"{name} was called after its drain")
    time.sleep(0.01)
    return b"\n" + bytes([len(name)]) + name.encode()


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
service = grpc.method_handlers_generic_handler("pay.Pay", {"Who": grpc.unary_unary_rpc_method_handler(who)})
server = grpc.server(ThreadPoolExecutor(16), [service])
server.add_insecure_port(f"127.0.0.1:{port}")
server.start()
signal.sigwait([signal.SIGTERM])
stopped = True
time.sleep(1)
server.stop(5).wait()
