"""The first example of FastAPI's tutorial, with a route that ends in a slash and a CORS policy."""

import sys

import uvicorn
from fastapi import FastAPI
from fastapi.middleware.cors import CORSMiddleware

app = FastAPI(title="Inventory")
app.add_middleware(CORSMiddleware, allow_origin_regex=r"http://shop\.localhost:\d+", allow_credentials=True, allow_methods=["*"])


@app.get("/items/")
def list_items():
    return ["anvil"]


@app.post("/items/")
def add_item(item: dict):
    return item


uvicorn.run(app, port=int(sys.argv[1]))
