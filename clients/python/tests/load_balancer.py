"""A load balancer: one address in front of several nodes."""

from __future__ import annotations

import select
import socket
import threading
from itertools import cycle
from types import TracebackType
from typing import List, Optional, Type


class LoadBalancer:
    """Forwards connections to the nodes round-robin. Closes a connection that has been idle for
    ``silence`` seconds, as a proxy does, even if a request waits for its response. If ``drops`` is
    true, it leaves such a connection open but stops forwarding, as a firewall does."""

    def __init__(self, nodes: str, silence: float, *, drops: bool = False, port: int = 0) -> None:
        self._nodes = cycle(nodes.split(","))
        self._silence = silence
        self._drops = drops
        self._sockets: List[socket.socket] = []
        self._lock = threading.Lock()
        self.silenced = 0
        """The number of connections that were closed or dropped because they were silent."""
        self._listener = socket.create_server(("127.0.0.1", port), backlog=128)
        self.endpoint = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self) -> LoadBalancer:
        return self

    def __exit__(
        self,
        kind: Optional[Type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        self._close(self._listener)
        with self._lock:
            for connection in self._sockets:
                self._close(connection)

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            host, _, port = next(self._nodes).rpartition(":")
            node = socket.create_connection((host, int(port)))
            with self._lock:
                self._sockets += [client, node]
            threading.Thread(target=self._relay, args=(client, node), daemon=True).start()

    def _relay(self, client: socket.socket, node: socket.socket) -> None:
        try:
            while True:
                readable, _, _ = select.select([client, node], [], [], self._silence)
                if not readable:
                    with self._lock:
                        self.silenced += 1
                    if self._drops:
                        return
                    break
                for one in readable:
                    passed = one.recv(65_536)
                    if not passed:
                        return self._close(client, node)
                    (node if one is client else client).sendall(passed)
        except (OSError, ValueError):
            pass
        self._close(client, node)

    @staticmethod
    def _close(*connections: socket.socket) -> None:
        for connection in connections:
            try:
                # Unlike close(), shutdown() wakes a thread that is blocked on the socket.
                connection.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass
            connection.close()
