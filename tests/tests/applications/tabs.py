"""A page that keeps a WebSocket or polls, as the first argument says, and never gives up."""

import sys

import uvicorn
from fastapi import FastAPI, WebSocket
from fastapi.responses import HTMLResponse

PAGE = """<!doctype html>
<link rel=icon href="data:,">
<output></output>
<script>
let failures = 0;

function report(isOnline) {
  failures = isOnline ? 0 : failures + 1;
  document.querySelector('output').textContent = isOnline ? 'online' : 'failed '.repeat(failures);
}

function socket() {
  const connection = new WebSocket(location.href.replace('http', 'ws') + 'socket?token=secret');
  connection.onopen = () => report(true);
  connection.onclose = () => {
    report(false);
    setTimeout(socket, 500);
  };
}

async function poll() {
  report(await fetch('poll?token=secret').then((response) => response.ok, () => false));
  setTimeout(poll, 500);
}
</script>"""

app = FastAPI()


@app.get("/")
def page():
    return HTMLResponse(f"{PAGE}<script>{sys.argv[1]}()</script>")


@app.get("/poll")
def poll():
    return []


@app.websocket("/socket")
async def socket(connection: WebSocket):
    await connection.accept()
    await connection.receive()


uvicorn.run(app, port=int(sys.argv[2]))
