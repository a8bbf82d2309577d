"""server.py NAME ADDRESS...: a gRPC server that responds to `Who` with its name, as a StringValue, and never responds to `Hold`.

If NAME is `flaky`, it fails the first two attempts of each call. If it is `stuck`, it never responds.

After SIGTERM it does not tell its callers to go away, because that would hide a drain that completed too early.
Instead it fails each new call for a second, and then exits.
"""

import asyncio
import signal
import sys

import grpc

name, *addresses = sys.argv[1:]
stopped = asyncio.Event()


async def who(_: bytes, context: grpc.aio.ServicerContext) -> bytes:
    if stopped.is_set():
        await context.abort(grpc.StatusCode.FAILED_PRECONDITION, f"{name} was called after its drain")
    if name == "flaky" and dict(context.invocation_metadata()).get("grpc-previous-rpc-attempts") != "2":
        await context.abort(grpc.StatusCode.UNAVAILABLE, "try again")
    await (asyncio.Future() if name == "stuck" else asyncio.sleep(0.01))
    return b"\n" + bytes([len(name)]) + name.encode()


async def hold(_: bytes, context: grpc.aio.ServicerContext) -> None:
    await asyncio.Future()


async def main() -> None:
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    methods = {"Who": grpc.unary_unary_rpc_method_handler(who), "Hold": grpc.unary_unary_rpc_method_handler(hold)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("pay.Pay", methods)])
    for address in addresses:
        server.add_insecure_port(address)
    await server.start()
    await stopped.wait()
    await asyncio.sleep(1)
    await server.stop(5)


asyncio.run(main())
