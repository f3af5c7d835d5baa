# Serves the files of a directory with Python's own server, over connections that are kept.
#
#   python3 static.py PORT DIRECTORY
import functools
import http.server
import sys


class Handler(http.server.SimpleHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass


port, directory = sys.argv[1:]
handler = functools.partial(Handler, directory=directory)
http.server.ThreadingHTTPServer(("127.0.0.1", int(port)), handler).serve_forever()
