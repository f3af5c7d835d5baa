"""Runs the client of one application: `clients.py SCENARIO HOST ADDRESS PORT`.

Prints the number of replicas that held its sessions, if it has any.
"""

import asyncio
import json
import queue
import socket
import sys
import time
import uuid

scenario, host, address, port = sys.argv[1:]
url = f"http://{host}:{port}"
SESSIONS = 10
# Seconds. The first request waits for a start, possibly on a busy machine.
TIMEOUT = 240

# Stands in for a DNS record.
resolve = socket.getaddrinfo
socket.getaddrinfo = lambda _name, *arguments, **options: resolve(address, *arguments, **options)


def chat():
    import socketio

    clients = [socketio.Client(reconnection=False, request_timeout=TIMEOUT) for _ in range(SESSIONS)]
    replicas = set()
    try:
        for client in clients:
            client.connect(url, wait_timeout=TIMEOUT)
            assert client.transport() == "websocket", "the upgrade from long polling failed"
        for expected in (1, 2, 3):
            for client in clients:
                replica, count = client.call("count", timeout=TIMEOUT)
                assert count == expected
                replicas.add(replica)
    finally:
        for client in clients:
            client.disconnect()
    print(len(replicas))


def tools():
    # The SDK would import this in the middle of a session. On a busy machine, that blocks the event loop for longer
    # than a proxy waits for a request's headers.
    import jsonschema  # noqa: F401
    import httpx2
    from mcp import ClientSession
    from mcp.client.streamable_http import streamable_http_client

    async def session():
        async with (
            httpx2.AsyncClient(timeout=TIMEOUT, verify=False) as http,
            streamable_http_client(f"{url}/mcp", http_client=http) as (read, write),
            ClientSession(read, write) as client,
        ):
            await client.initialize()
            [replica] = {(await client.call_tool("replica", {})).content[0].text for _ in range(3)}
            return replica

    async def sessions():
        return await asyncio.gather(*(session() for _ in range(SESSIONS)))

    print(len(set(asyncio.run(sessions()))))


def counter():
    import grpc
    from counter_pb2 import Number
    from counter_pb2_grpc import CounterStub

    stub = CounterStub(grpc.insecure_channel(f"{address}:{port}", [("grpc.default_authority", host)]))
    assert stub.Double(Number(value=21), timeout=TIMEOUT).value == 42
    assert [number.value for number in stub.CountTo(Number(value=1000), timeout=TIMEOUT)] == list(range(1000))
    assert stub.Sum((Number(value=value) for value in range(1000)), timeout=TIMEOUT).value == 499500
    try:
        stub.Double(Number(value=-1), timeout=TIMEOUT)
        raise AssertionError("the error is lost")
    except grpc.RpcError as error:
        assert (error.code(), error.details()) == (grpc.StatusCode.OUT_OF_RANGE, "negative")
    requests = queue.Queue()
    responses = stub.DoubleEach(iter(requests.get, None), timeout=TIMEOUT)
    # The pause is longer than the test's grace period for slow bodies.
    for value, pause in ((1, 3), (2, 0)):
        requests.put(Number(value=value))
        assert next(responses).value == 2 * value
        time.sleep(pause)
    requests.put(None)
    assert not list(responses)


def files():
    import requests

    response = requests.get(f"{url}/docs", timeout=TIMEOUT)
    assert (response.url, response.text) == (f"{url}/docs/", "manual"), response.url
    part = requests.get(f"{url}/docs/index.html", headers={"Range": "bytes=0-2"}, timeout=TIMEOUT)
    assert (part.status_code, part.text) == (206, "man")
    name = f"{url}/{uuid.uuid4()} ü"
    assert requests.request("MKCOL", f"{name}/", timeout=TIMEOUT).status_code == 201
    assert requests.put(f"{name}/note", data="text", timeout=TIMEOUT).status_code == 201
    assert requests.get(f"{name}/note", timeout=TIMEOUT).text == "text"


def notebook():
    import requests
    import websocket

    http = requests.Session()
    http.headers["Authorization"] = "token secret"
    kernel = f"/api/kernels/{http.post(f'{url}/api/kernels', timeout=TIMEOUT).json()['id']}"
    for _ in range(3):
        http.get(url + kernel, timeout=TIMEOUT).raise_for_status()
    cookie = "; ".join(f"{name}={value}" for name, value in http.cookies.items())
    channels = f"ws://{host}:{port}{kernel}/channels?token=secret"
    connection = websocket.create_connection(channels, cookie=cookie, origin=url, timeout=TIMEOUT)
    header = {"msg_id": "1", "msg_type": "execute_request", "session": "test", "version": "5.3"}
    content = {"code": "6 * 7", "silent": False}
    connection.send(json.dumps({"header": header, "parent_header": {}, "metadata": {}, "content": content, "channel": "shell"}))
    while (message := json.loads(connection.recv()))["msg_type"] != "execute_result":
        pass
    assert message["content"]["data"]["text/plain"] == "42"
    connection.close()
    http.delete(url + kernel, timeout=TIMEOUT).raise_for_status()


{function.__name__: function for function in (chat, tools, counter, files, notebook)}[scenario]()
