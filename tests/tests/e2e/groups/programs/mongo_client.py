"""Usage: mongo_client.py initiate|insert HOST. An insert prints the number of documents."""

import sys

from pymongo import MongoClient

action, host = sys.argv[1:]

if action == "initiate":
    with MongoClient(host, directConnection=True) as client:
        if "setName" not in client.admin.command("hello"):
            client.admin.command("replSetInitiate", {"_id": "rs0", "members": [{"_id": 0, "host": host}]})
else:
    with MongoClient(f"mongodb://{host}/?replicaSet=rs0") as client:
        client.shop.orders.insert_one({})
        print(client.shop.orders.count_documents({}))
