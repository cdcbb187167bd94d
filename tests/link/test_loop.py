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


def test_closing_closes_the_asyncio_loop():
    async def get_loop():
        return asyncio.get_running_loop()

    with LinkLoop() as loop:
        event_loop = loop.run(get_loop()).result(LIMIT_S)
    assert event_loop.is_closed()


def test_a_call_that_ends_after_its_loop_does_not_disturb_the_next_loop(caplog):
    """The loop that is left gets the call's last event from gRPC, and forwards it."""
    started = threading.Event()
    may_end = asyncio.Event()

    async def handle(request, context):
        started.set()
        await may_end.wait()
        return request

    async def start_call():
        channel = grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)])
        return channel, channel.unary_unary("/test/Echo")(b"hello")

    async def call_to_the_end():
        channel, call = await start_call()
        async with channel:
            return await call

    with LinkLoop() as loop:
        listener = ParentListener("127.0.0.1:0", ["a"], loop)
        address = listener.open({"/test/Echo": grpc.unary_unary_rpc_method_handler(handle)})
        with LinkLoop() as earlier_loop:
            _, abandoned_call = earlier_loop.run(start_call()).result(LIMIT_S)
            assert started.wait(LIMIT_S)
        loop.call(may_end.set)
        abandoned_call.cancel()
        assert loop.run(call_to_the_end()).result(LIMIT_S) == b"hello"
        listener.close()
    assert "Event loop is closed" not in caplog.text
