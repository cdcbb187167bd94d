"""The end of the links' event loop."""

import asyncio
import threading
from contextlib import suppress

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


def test_an_event_for_a_closed_loop_does_not_disturb_the_next_loop(caplog):
    """The loop that is left gets the event from gRPC, and forwards it."""

    async def echo(request, context):
        return request

    def open_channel():
        return grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)])

    async def abandon_a_wait():
        channel = open_channel()
        with suppress(TimeoutError):
            await asyncio.wait_for(channel.wait_for_state_change(channel.get_state()), 0.01)
        return channel

    async def call():
        async with open_channel() as channel:
            return await channel.unary_unary("/test/Echo")(b"hello")

    with LinkLoop() as loop:
        listener = ParentListener("127.0.0.1:0", ["a"], loop)
        address = listener.open({"/test/Echo": grpc.unary_unary_rpc_method_handler(echo)})
        with LinkLoop() as earlier_loop:
            idle_channel = earlier_loop.run(abandon_a_wait()).result(LIMIT_S)
        idle_channel.get_state(try_to_connect=True)  # gRPC now ends the abandoned wait
        assert loop.run(call()).result(LIMIT_S) == b"hello"
        listener.close()
    assert "Event loop is closed" not in caplog.text
