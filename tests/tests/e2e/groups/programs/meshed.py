"""Usage: meshed.py ADDRESS. Stands in for a server behind a mesh whose policy denies that address.

It turns ready at the first request for /start, so that a test decides how long a wake lasts.
"""

import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event

started = Event()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/start":
            started.set()

        if self.client_address[0] == sys.argv[1]:
            self.send_response(403)
        else:
            self.send_response(200 if started.is_set() else 503)
        self.send_header("content-length", "0")
        self.end_headers()


ThreadingHTTPServer(("", 8000), Handler).serve_forever()
