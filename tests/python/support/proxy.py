"""A tcp proxy that tests can cut: between a client and a daemon."""

import contextlib
import os
import select
import socket
import threading
import time


class Proxy:
    """Passes bytes on, and counts them: passed to the daemon, returned by it.

    cut_after: bytes from clients, of all connections together, behind which everything is cut once.
    pause_s: after every 64 KiB of a connection, so that it is slow.
    """

    def __init__(self, port, cut_after=None, on_cut=None, pause_s=0):
        self.port = port
        self.passed = 0
        self.returned = 0
        self.cuts = 0
        self._cut_after = cut_after
        self._on_cut = on_cut
        self._before_cut = None
        self._pause_s = pause_s
        self._lock = threading.Lock()
        self._pairs = set()
        self._server = self._listen()
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def _listen(self):
        server = socket.create_server(("127.0.0.1", 0))
        self.url = f"tcp://127.0.0.1:{server.getsockname()[1]}"
        return server

    def _connect(self):
        return socket.create_connection(("127.0.0.1", self.port))

    def _accept(self):
        while True:
            try:
                client, _ = self._server.accept()
            except OSError:
                return
            try:
                daemon = self._connect()
            except OSError:
                client.close()
                continue
            with self._lock:
                self._pairs.add((client, daemon))
            threading.Thread(target=self._pass, args=(client, daemon), daemon=True).start()

    def _take(self, data):
        """What of it goes on, and whether that was the last."""
        with self._lock:
            if self._cut_after is not None and self.passed + len(data) >= self._cut_after:
                data, self._cut_after = data[: self._cut_after - self.passed], None
                self.passed += len(data)
                return data, True
            self.passed += len(data)
            return data, False

    def _pass(self, client, daemon):
        other = {client: daemon, daemon: client}
        with contextlib.suppress(OSError, ValueError):
            while True:
                for source in select.select(list(other), [], [])[0]:
                    data, cuts = source.recv(65536), False
                    if not data:
                        return self._drop((client, daemon))
                    if source is client:
                        data, cuts = self._take(data)
                    else:
                        with self._lock:
                            self.returned += len(data)
                    other[source].sendall(data)
                    time.sleep(self._pause_s)
                    if cuts and self._before_cut:
                        self._before_cut()
                    if cuts:
                        self.cut()
                        return None
        return self._drop((client, daemon))

    def _drop(self, pair):
        with self._lock:
            self._pairs.discard(pair)
        for end in pair:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()

    def cut_in(self, count, before=None):
        """Cuts once, after so many more bytes from clients. The connection stands still while `before` is called."""
        self._before_cut = before
        with self._lock:
            self._cut_after = self.passed + count

    def cut(self):
        """Ends all connections; new ones are possible."""
        with self._lock:
            pairs = list(self._pairs)
            self.cuts += 1
        for pair in pairs:
            self._drop(pair)
        if self._on_cut:
            self._on_cut()

    def close(self):
        # A thread that still waited there would take connections of whoever gets the same descriptor next.
        self._server.shutdown(socket.SHUT_RDWR)
        self._acceptor.join()
        self._server.close()
        with self._lock:
            pairs = list(self._pairs)
        for pair in pairs:
            self._drop(pair)


class SocketProxy(Proxy):
    """The same between processes of this host, in a folder of its own beside the daemon's sockets.

    swallows: requests that hold these bytes do not arrive.
    """

    def __init__(self, sockets, folder):
        self.swallows = None
        self._sockets, self._folder = sockets, folder
        folder.mkdir()
        self._attach = AttachProxy(self, sockets / "attach.sock", folder / "attach.sock")
        super().__init__(None)

    def _listen(self):
        path = self._folder / "emad.sock"
        self.url = f"ipc://{path}"
        server = socket.socket(socket.AF_UNIX)
        server.bind(str(path))
        server.listen()
        return server

    def _connect(self):
        daemon = socket.socket(socket.AF_UNIX)
        daemon.connect(str(self._sockets / "emad.sock"))
        return daemon

    def is_swallowed(self, data):
        return self.swallows is not None and self.swallows in data

    def _take(self, data):
        return super()._take(b"" if self.is_swallowed(data) else data)

    def cut(self):
        self._attach.cut()
        super().cut()

    def close(self):
        self._attach.close()
        super().close()


class AttachProxy(Proxy):
    """Passes on the datagrams of the attach socket, with their descriptors, but for what the other proxy swallows."""

    def __init__(self, way, target, path):
        self._way, self._target, self._path = way, target, path
        super().__init__(None)

    def _listen(self):
        server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        server.bind(str(self._path))
        server.listen()
        return server

    def _connect(self):
        daemon = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        daemon.connect(str(self._target))
        return daemon

    def _pass(self, client, daemon):
        other = {client: daemon, daemon: client}
        with contextlib.suppress(OSError, ValueError):
            while True:
                for source in select.select(list(other), [], [])[0]:
                    data, descriptors, _, _ = socket.recv_fds(source, 1 << 17, 1)
                    if not data:
                        return self._drop((client, daemon))
                    try:
                        if source is daemon or not self._way.is_swallowed(data):
                            socket.send_fds(other[source], [data], descriptors)
                    finally:
                        for descriptor in descriptors:
                            os.close(descriptor)
        return self._drop((client, daemon))
