"""A job for Celery and for Huey, like that of computing.rb. Running this file submits it."""

import sys
import time

from celery import Celery
from huey import RedisHuey
from redis import Redis

app = Celery("computing", broker="redis://redis")
huey = RedisHuey(host="redis")


def compute():
    store = Redis("redis")
    store.rpush("log", "started")
    while not store.exists("finish"):
        until = time.thread_time() + 0.1
        while time.thread_time() < until:
            pass
        time.sleep(0.2)
    store.rpush("log", "finished")


SUBMIT = {"celery": app.task(compute).delay, "huey": huey.task()(compute)}

if __name__ == "__main__":
    # A task's name contains that of its module.
    import computing

    computing.SUBMIT[sys.argv[1]]()
