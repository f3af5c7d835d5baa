"""A gRPC server with all four kinds of call. `counter_pb2` is generated from `counter.proto`."""

import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
from counter_pb2 import Number
from counter_pb2_grpc import CounterServicer, add_CounterServicer_to_server


class Counter(CounterServicer):
    def Double(self, request, context):
        if request.value < 0:
            context.abort(grpc.StatusCode.OUT_OF_RANGE, "negative")
        return Number(value=2 * request.value)

    def CountTo(self, request, context):
        return (Number(value=value) for value in range(request.value))

    def Sum(self, requests, context):
        return Number(value=sum(request.value for request in requests))

    def DoubleEach(self, requests, context):
        return (Number(value=2 * request.value) for request in requests)


server = grpc.server(ThreadPoolExecutor(4))
add_CounterServicer_to_server(Counter(), server)
server.add_insecure_port(f"127.0.0.1:{sys.argv[1]}")
server.start()
server.wait_for_termination()
