"""A Socket.IO server that keeps its sessions in memory."""

import sys
import uuid

import socketio
import uvicorn

REPLICA = uuid.uuid4().hex
server = socketio.AsyncServer(async_mode="asgi")


@server.event
async def count(sid):
    async with server.session(sid) as session:
        session["count"] = session.get("count", 0) + 1
        return REPLICA, session["count"]


uvicorn.run(socketio.ASGIApp(server), host=sys.argv[2], port=int(sys.argv[1]))
