"""Usage: chain.py SECONDS NAME [NEXT]. Listens after SECONDS, and answers with its name and the next tier's answer."""

import sys
import time
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

seconds, name, *callees = sys.argv[1:]


def call(host):
    connection = HTTPConnection(host)
    connection.request("GET", "/")
    return connection.getresponse().read().decode()


class Tier(BaseHTTPRequestHandler):
    def do_GET(self):
        body = "ok" if self.path == "/health" else " ".join([name, *map(call, callees)])
        self.send_response(200)
        self.send_header("content-length", len(body))
        self.end_headers()
        self.wfile.write(body.encode())


time.sleep(float(seconds))
ThreadingTCPServer(("", 8000), Tier).serve_forever()
