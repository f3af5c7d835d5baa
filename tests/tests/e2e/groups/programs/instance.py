"""Usage: instance.py serve ROLE | ask HOST | poll HOST. A database instance, its client, and its operator's status checks."""

import select
import socket
import sys
import time

CLIENT_PORT = 5432
STATUS_PORT = 8000


def serve(role):
    listeners = [socket.create_server(("", port)) for port in (CLIENT_PORT, STATUS_PORT)]
    while True:
        for listener in select.select(listeners, [], [])[0]:
            try:
                with listener.accept()[0] as client:
                    client.sendall(role.encode())
            except OSError:
                pass


def ask(host):
    with socket.create_connection((host, CLIENT_PORT)) as server:
        print(server.recv(64).decode())


def poll(host):
    """Connects every second, until the instance is gone."""
    failures = 0
    while failures < 3:
        try:
            socket.create_connection((host, STATUS_PORT), timeout=5).close()
            failures = 0
        except OSError:
            failures += 1
        time.sleep(1)


{"serve": serve, "ask": ask, "poll": poll}[sys.argv[1]](sys.argv[2])
