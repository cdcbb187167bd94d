"""The door of a parent: where its children connect, for as long as it lives.

What they find there depends on the phase: they register (`Rendezvous`), enrol (`Enrolment`), take
part in a run (`LinkGrid`), or wait for the next one (`Pause`). Who is admitted does not:
`Admission` decides it. Each phase has its own limit of a message, which protects the memory; gRPC
cannot change that of a server, so the door opens again for each.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias, TypedDict

import grpc
import grpc.aio

from hierfl.config.addresses import split
from hierfl.errors import LinkError
from hierfl.link import frames, joining
from hierfl.link import link_pb2 as pb
from hierfl.link.admission import REFUSAL_DELAY_S, Admission, Context, Refusal, quoted
from hierfl.link.bind import bind, is_fixed, places, serve
from hierfl.link.channel_options import MAX_CALL_BYTES, server_options
from hierfl.link.line import Dismiss, Run, Streams
from hierfl.link.loop import GridLoop, LinkLoop
from hierfl.link.roster import MAX_MISSED, Roster
from hierfl.tls.identity import Identity
from hierfl.tls.revocation import RevocationList

log = logging.getLogger(__name__)


def _is_new_information(record: logging.LogRecord) -> bool:
    """Return False for gRPC's log records about streams that broke during a write.

    gRPC logs them as errors with a traceback, and the link logs the disconnection too.
    """
    return not (record.exc_info and isinstance(record.exc_info[1], grpc.aio.InternalError))


logging.getLogger("grpc._cython.cygrpc").addFilter(_is_new_information)

GRACE_S = 2.0
"""Seconds that the children have to disconnect after a goodbye."""


Methods: TypeAlias = "Mapping[str, grpc.RpcMethodHandler]"
"""The handlers of a phase, by "/SERVICE/METHOD"."""


class DoorOptions(TypedDict, total=False):
    """The optional arguments of `Door`: three of `Roster`, and those of `Admission`."""

    quorum: float
    max_missed: int
    least: int | None
    plan: str
    heartbeat: float
    credentials: Identity | None
    revoked: RevocationList | None
    token: str
    federation: str
    launched: Collection[str] | None
    joining: joining.Joining | None


class Door:
    """Where the children of a parent connect.

    If the machine gets another address, as by DHCP, and the host name leads there, the parent
    listens there from then on; it looks once in a `heartbeat`.

    Args:
        address: "host:port" to listen at; port 0 lets the kernel choose.
        children: names in the topology's order; no other child is admitted. If they are not known
            yet, the number of those that are expected.
        loop: the process's event loop for links; None: a new one whenever the door is open.
        quorum: see `Roster`.
        max_missed: see `Roster`.
        least: see `Roster`.
        conditions: see `Admission`.

    Attributes:
        roster: the children.
        admission: decides which of them are admitted.
        address: where it listens, with the port that was bound last.
        loop: runs its server while it is open.
    """

    def __init__(
        self,
        address: str,
        children: Sequence[str] | int,
        loop: LinkLoop | None = None,
        *,
        quorum: float = 0.0,
        max_missed: int = MAX_MISSED,
        least: int | None = None,
        **conditions: Any,
    ) -> None:
        names, self._size = (
            ((), children) if isinstance(children, int) else (children, len(children))
        )
        self.address = address
        self.loop = GridLoop(loop)
        self.roster = Roster(names, quorum, max_missed, least, restarts=True)
        self.admission = Admission(self.roster, **conditions)
        self._server: grpc.aio.Server
        self._tasks: set[asyncio.Task[Any]] = set()  # those of the connections
        self._following: asyncio.Task[None] | None = None

    def open(
        self, methods: Methods, run: Run | Dismiss | None = None, limit: int = MAX_CALL_BYTES
    ) -> str:
        """Listen, and return the address with the port that was bound.

        Args:
            methods: those of the phase.
            run: takes the streams of children, or sends them away; None: there are none yet.
            limit: the longest message that is accepted, in bytes.

        Raises:
            LinkError: if the address cannot be bound now.
        """
        methods = dict(methods)
        if run is not None:
            for path, shared in ((frames.METHOD, False), (frames.SHARED_METHOD, True)):
                attach = partial(self._attach, shared, run, limit)
                methods[path] = grpc.stream_stream_rpc_method_handler(attach)
            methods[frames.PROBE_METHOD] = grpc.unary_unary_rpc_method_handler(self._probe)
        if self.admission.joining is not None:
            methods[joining.METHOD] = entries(self._join)
        self.loop.open()
        try:
            self.loop.run(self._open(partial(self._listen, methods, limit)))
        except BaseException:
            self.loop.close()
            raise
        return self.address

    def close(self) -> None:
        """Stop, if it is open; the children receive what was sent before."""
        if self.loop.is_open:
            self.loop.run(self._close())
            self.loop.close()

    # -- in the event loop -----------------------------------------------------------------------

    async def _open(self, listen: Callable[[], Awaitable[None]]) -> None:
        host, _ = split(self.address)
        here = places(host)
        await listen()
        if not is_fixed(host):
            self._following = asyncio.create_task(self._follow(host, here, listen))

    async def _close(self) -> None:
        if self._following is not None:
            self._following.cancel()
        # `stop` sends a ping, and closes a socket after its reply. A goodbye that is written after
        # the ping can be lost with the socket.
        await self._wait_for_connections()
        await self._server.stop(GRACE_S)
        await self._wait_for_connections()  # gRPC cancels the others after `stop`

    async def _wait_for_connections(self) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=GRACE_S)

    async def _listen(self, methods: Methods, limit: int) -> None:
        own = self.admission.credentials
        server = grpc.aio.server(
            options=server_options(limit, self.admission.heartbeat, self._size)
        )
        for path, handler in methods.items():
            serve(server, path, handler)
        self.address = bind(server, self.address, own.for_server() if own else None)
        await server.start()
        self._server = server

    # -- what children find in each phase --------------------------------------------------------

    async def _attach(
        self, shared: bool, run: Run | Dismiss, limit: int, _: object, context: Context
    ) -> None:
        """Serve the streams of a connection."""
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        await Streams(context, shared, self.admission, run, limit).serve()

    async def _probe(self, hello: bytes, context: Context) -> bytes:
        """Tell `hierfl doctor` whether a stream with this hello would be admitted."""
        code, reason = pb.Goodbye.UNSPECIFIED, ""
        try:
            self.admission.check_stream(hello, context.auth_context())
        except Refusal as refusal:
            await asyncio.sleep(REFUSAL_DELAY_S)
            code, reason = refusal.code, str(refusal)
        return pb.Verdict(code=code, reason=reason, time=time.time()).SerializeToString()

    async def _join(self, entry: pb.Entry, context: Context) -> pb.Place:
        """Give a new device a name, and the configuration."""
        free, node = self.admission.joining, entry.name
        assert free is not None
        try:
            self.admission.check_entry(entry, context.auth_context())
            if entry.subtree:
                raise Refusal(f"{quoted(node)} is no device: only devices take free names")
            if node in self.roster and free.holder(node) == node:
                return joining.place(entry, free.config, node)
            if (name := free.take(node, lambda name: self.roster[name].is_used)) is None:
                raise Refusal(f"{free.parent} has no free name left")
        except OSError as error:
            log.error("the names of new nodes cannot be stored: %s", error)
            await self.admission.turn_away(Refusal("this node cannot admit new nodes now"), context)
        except Refusal as refusal:
            await self.admission.turn_away(refusal, context)
        log.info("%s takes part as %s", quoted(node), name)
        return joining.place(entry, free.config, name)

    # -- the address -----------------------------------------------------------------------------

    async def _follow(
        self, host: str, here: frozenset[str], listen: Callable[[], Awaitable[object]]
    ) -> None:
        """Listen again whenever the host leads to other addresses of this machine."""
        loop, is_lost = asyncio.get_running_loop(), False
        while True:
            await asyncio.sleep(self.admission.heartbeat)
            now = await loop.run_in_executor(None, places, host)
            if now == here:
                is_lost = False
            elif now:
                log.warning("%s is %s now: listening there", host, ", ".join(sorted(now)))
                await self._server.stop(None)
                try:
                    await listen()
                    here = now
                except LinkError as error:  # it is tried again
                    log.warning("%s", error.message)
            elif not is_lost and not any(map(places, here)):
                is_lost = True
                gone = ", ".join(sorted(here))
                log.error(
                    "this machine no longer has the address %s, where children connect: %s",
                    gone,
                    "correct it in the topology of all nodes, and start this one again"
                    if host in here
                    else f"waiting until {host} leads to an address of this machine",
                )


def entries(
    enter: Callable[[pb.Entry, Context], Awaitable[pb.Place]],
) -> grpc.RpcMethodHandler:
    """Return the handler of `joining.METHOD`, for nodes that have no configuration."""
    return grpc.unary_unary_rpc_method_handler(
        enter, pb.Entry.FromString, pb.Place.SerializeToString
    )
