"""The end of the links' event loop."""

import asyncio
import threading

import grpc

from hierfl.link.listener import ParentListener
from hierfl.link.loop import LinkLoop, _cancel_all_tasks
from tests.link.trees import LIMIT_S


def test_a_call_that_ends_while_the_loop_closes_prints_nothing(capfd):
    started = threading.Event()
    cancelled = threading.Event()
    may_end = asyncio.Event()

    async def handle(request, context):
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()
            await may_end.wait()

    async def close_as_the_call_ends():
        may_end.set()
        await asyncio.sleep(0)  # the handler has ended, but gRPC's task has not seen that yet
        await _cancel_all_tasks()

    with LinkLoop() as loop:
        listener = ParentListener("127.0.0.1:0", ["a"], loop)
        address = listener.open({"/test/Wait": grpc.unary_unary_rpc_method_handler(handle)})
        with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            call = channel.unary_unary("/test/Wait").future(b"")
            assert started.wait(LIMIT_S)
            call.cancel()
            assert cancelled.wait(LIMIT_S)
        listener.close()
        loop.run(close_as_the_call_ends()).result(LIMIT_S)
    assert "Traceback" not in capfd.readouterr().err
