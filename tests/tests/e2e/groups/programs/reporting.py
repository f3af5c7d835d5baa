"""Runs each call in the test's ledger, which counts it and sleeps. Finishes its calls after SIGTERM."""

import os
import signal
import socket
import threading
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

running = set()


class Function(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        running.add(self)
        try:
            body = self.rfile.read(int(self.headers["content-length"]))
            ledger = HTTPConnection(os.environ["LEDGER"])
            ledger.request("GET", f"{self.path}/{socket.gethostname()}/{len(body)}")
            ledger.getresponse().read()
            ledger.close()

            self.send_response(200)
            self.send_header("content-length", 0)
            self.end_headers()
        finally:
            running.discard(self)

    def log_message(self, *_):
        pass


class Server(ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 128


stop = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stop.set())
threading.Thread(target=Server(("", 8000), Function).serve_forever, daemon=True).start()
stop.wait()
while running:
    threading.Event().wait(0.2)
