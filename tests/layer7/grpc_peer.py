"""A server and a client with gRPC's own library: `grpc_peer.py serve`, `grpc_peer.py call HOST:PORT`."""

import sys
from concurrent.futures import ThreadPoolExecutor

import grpc


def serve():
    def fail(_, context):
        context.set_trailing_metadata([("reason", "test")])
        context.abort(grpc.StatusCode.NOT_FOUND, "no such thing")

    def hang(_, context):
        while context.is_active():
            yield b"."

    methods = {
        "Echo": grpc.unary_unary_rpc_method_handler(lambda request, _: request),
        "Secret": grpc.unary_unary_rpc_method_handler(lambda request, _: request),
        "Fail": grpc.unary_unary_rpc_method_handler(fail),
        "Chat": grpc.stream_stream_rpc_method_handler(lambda requests, _: requests),
        "Endless": grpc.unary_stream_rpc_method_handler(hang),
    }
    # It sends GOAWAY each second.
    server = grpc.server(ThreadPoolExecutor(8), options=[("grpc.max_connection_age_ms", 1000)])
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("shop.Cart", methods)])
    server.add_insecure_port("[::]:50051")
    server.start()
    server.wait_for_termination()


def call(target):
    channel = grpc.insecure_channel(target)
    large = bytes(3_000_000)
    print("Echo:", channel.unary_unary("/shop.Cart/Echo")(large, wait_for_ready=True) == large)
    for method in ["Secret", "Fail"]:
        try:
            channel.unary_unary(f"/shop.Cart/{method}")(b"")
        except grpc.RpcError as error:
            print(f"{method}: {error.code().name} {error.details()} {dict(error.trailing_metadata())}")
    print("Chat:", sum(1 for _ in channel.stream_stream("/shop.Cart/Chat")(b"x" for _ in range(1000))))
    endless = channel.unary_stream("/shop.Cart/Endless")(b"", timeout=3)
    failures = []
    while not endless.done():
        try:
            channel.unary_unary("/shop.Cart/Echo")(b"x")
        except grpc.RpcError as error:
            failures.append(error)
    print("Endless:", endless.code().name)
    print("failures during GOAWAY:", failures)


{"serve": serve, "call": call}[sys.argv[1]](*sys.argv[2:])
