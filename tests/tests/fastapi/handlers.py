"""Handlers that record their work in the file that JOURNAL names, one line per step."""

import asyncio
import os
import time
import urllib.request

from fastapi import FastAPI, Request, Response
from fastapi.responses import RedirectResponse, StreamingResponse

app = FastAPI()
deferred_at = {}


def record(line):
    with open(os.environ["JOURNAL"], "a") as journal:
        journal.write(f"{line}\n")


def call_gateway(request, path):
    urllib.request.urlopen(f"http://{request.query_params['gateway']}{path}", data=b"").close()


@app.get("/health")
def health():
    return "OK"


@app.post("/items/")
async def items(request: Request):
    record(f"stored {len(await request.body())} bytes")


@app.post("/steps")
def steps(request: Request, callback: bool = False):
    if callback:
        call_gateway(request, f"/async-function-callback/app/{request.headers['slimfaas-element-id']}/success")

    async def work():
        for step in range(1, 9):
            await asyncio.sleep(0.1)
            record(f"step {step}")
            yield b"x" * 100_000

    return StreamingResponse(work(), status_code=202 if callback else 200)


@app.post("/crash")
def crash(request: Request):
    async def work():
        if request.headers["slimfaas-try-number"] == "1":
            record("crashed")
            os._exit(1)
        record("finished")
        yield b"done"

    return StreamingResponse(work(), headers={"content-length": "4"})


@app.post("/busy/{status}")
def busy(status: int):
    if status not in deferred_at:
        deferred_at[status] = time.monotonic()
        return Response(status_code=status, headers={"retry-after": "4"})
    # The default delay is 2 seconds. The log's clock may lag a little behind this one.
    record("waited" if time.monotonic() - deferred_at[status] > 3.5 else "too early")


@app.post("/moved")
def moved():
    return RedirectResponse("/admin")


@app.post("/admin")
def admin():
    record("admin")


@app.post("/relay")
def relay(request: Request, path: str):
    """Calls the gateway as an internal caller."""
    call_gateway(request, path)
