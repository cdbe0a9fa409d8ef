"""Mocks of vLLM 0.32 and SGLang 1.0.1 that fail as their sources do, and a load balancer. All listen on loopback."""

from __future__ import annotations

import contextlib
import http.server
import itertools
import json
import select
import socket
import socketserver
import threading
from typing import Any

from conftest import WAIT_SECONDS

Reply = tuple[int, Any]


class Served(socketserver.ThreadingTCPServer):
    daemon_threads, block_on_close = True, False

    def __init__(self, handler: Any) -> None:
        super().__init__(("127.0.0.1", 0), handler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class Mock(Served):
    """An engine that is under load all the time, behind a proxy that refuses HTTP/1.0, as Envoy does."""

    def __init__(self, framing: str = "length") -> None:
        self.framing = framing
        """What ends a reply: "length", "chunks", or "silent close", after which the connection closes unannounced."""
        self.weights: str | None = "base"
        self.is_paused = False
        self.routes: list[str] = []
        self.lock = threading.Lock()
        self.may_load = threading.Event()
        self.may_load.set()
        super().__init__(Handler)

    def reply(self, route: str, body: Any) -> Reply:
        raise NotImplementedError


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Mock

    def do_POST(self) -> None:
        mock, route = self.server, self.path.partition("?")[0]
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
        mock.routes.append(route)
        with mock.lock:  # Both engines queue a resume behind a reload.
            status, reply = mock.reply(route, body) if self.request_version == "HTTP/1.1" else (426, None)
        data = json.dumps(reply).encode()
        with contextlib.suppress(OSError):
            self.send_response(status)
            if mock.framing == "chunks":
                self.send_header("transfer-encoding", "chunked")
                data = b"".join(b"1;n=1\r\n%c\r\n" % byte for byte in data) + b"0\r\nTrailer: 1\r\n\r\n"
            else:
                self.send_header("content-length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)
        self.close_connection |= mock.framing == "silent close"

    def log_message(self, *_: object) -> None:
        pass


class Vllm(Mock):
    """reload_weights moves the layers to the meta device before it opens a file. A forward pass then ends vLLM."""

    path = "/collective_rpc"
    failures, is_dead, keeps_cache = 0, False, False

    def reply(self, route: str, body: Any) -> Reply:
        self.is_dead |= self.weights is None and (route == "/resume" or not self.is_paused)
        if self.is_dead:
            return 503, None
        if route == self.path:
            self.weights = None
            self.may_load.wait(WAIT_SECONDS)
            if self.failures:
                self.failures -= 1
                return 500, {"error": {"message": "Call to collective_rpc method failed"}}
            self.weights = body["kwargs"]["weights_path"]
        self.is_paused = {"/pause": True, "/resume": False}.get(route, self.is_paused)
        return 200, {"success": not (self.keeps_cache and route == "/reset_prefix_cache")}


class Sglang(Mock):
    """An update swaps the weights first. The scheduler then flushes its cache only if its batch is empty."""

    path = "/update_weights_from_disk"
    has_stale_cache = False

    def reply(self, route: str, body: Any) -> Reply:
        if route == self.path:
            self.may_load.wait(WAIT_SECONDS)
            self.weights = body["model_path"]
            self.has_stale_cache |= not self.is_paused
            return (200 if self.is_paused else 400), {"success": self.is_paused}
        if route != "/pull_weights":
            self.is_paused = route == "/pause_generation" and body["mode"] == "retract"
        return 200, {"status": "ok"}


class Balancer(Served):
    """Gives each connection to the next replica, as a Kubernetes Service does."""

    def __init__(self, replicas: list[Vllm]) -> None:
        self.turns = itertools.cycle(replicas)
        super().__init__(Forwarder)


class Forwarder(socketserver.BaseRequestHandler):
    server: Balancer

    def handle(self) -> None:
        with socket.create_connection(next(self.server.turns).server_address) as replica:
            other = {replica: self.request, self.request: replica}
            while True:
                ready = select.select(list(other), [], [])[0][0]
                if not (data := ready.recv(4096)):
                    return
                other[ready].sendall(data)
