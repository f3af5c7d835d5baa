"""A web server that never closes an idle connection. It answers /silent once the client sends another line."""

import socket
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer


class Sessions(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        if self.path == "/socket":
            self.send_response(101)
            self.send_header("connection", "upgrade")
            self.send_header("upgrade", "websocket")
            self.end_headers()
        if self.path in ("/silent", "/socket"):
            self.rfile.readline()
        self.send_response(200)
        self.send_header("content-length", 2)
        self.end_headers()
        self.wfile.write(b"ok")


server = ThreadingTCPServer(("", 8000), Sessions)
# As with Apache, the first request completes the handshake.
server.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 30)
server.serve_forever()
