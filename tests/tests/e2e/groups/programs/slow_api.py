"""Listens after 15 seconds. Counts each POST and answers it with 503; a GET returns the count."""

import time
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

posts = []


class Api(BaseHTTPRequestHandler):
    def do_GET(self):
        self.answer(200, f"{len(posts)} POSTs")

    def do_POST(self):
        posts.append(self.path)
        self.answer(503, "counted")

    def answer(self, status, body):
        self.send_response(status)
        self.send_header("content-length", len(body))
        self.end_headers()
        self.wfile.write(body.encode())


time.sleep(15)
ThreadingTCPServer(("", 8000), Api).serve_forever()
