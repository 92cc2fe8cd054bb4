"""A gRPC client, or a server at the port in the first argument. Messages are plain bytes."""

import concurrent.futures
import functools
import sys
import time
import urllib.parse
from collections.abc import Iterator
from typing import Any

import grpc  # type: ignore[import-not-found, import-untyped, unused-ignore]
from script import Script, run_client

CODES = {code.value[0]: code for code in grpc.StatusCode}


def serve(messages: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
    script = Script(dict(context.invocation_metadata())["script"])
    received = "unread" if script["early"] == 1 else script.digest(messages, "serverRead")
    # The messages of a cancelled call can end without an error, and before the call counts as cancelled.
    script.report(received if received.startswith(("unread", f"{max(script['up'], 0)}:")) else "error")
    time.sleep(max(script["delay"], 0) / 1000)
    yield from script.pieces(script["down"], "serverWrite")
    context.set_trailing_metadata([("x-sum", "1")] if script["trailer"] == 1 else [])
    context.set_code(CODES[script["status"]])


@functools.lru_cache(64)
def method(address: str, _round: int) -> grpc.StreamStreamMultiCallable:
    """Returns the method on a connection that the calls of one round share."""
    return grpc.insecure_channel(address, [("grpc.use_local_subchannel_pool", 1)]).stream_stream("/differential.Exchange/Run")


def call(url: str, script: Script) -> str:
    timeout = script["cancel"] / 1000 if script["cancel"] >= 0 else None
    start = method(urllib.parse.urlsplit(url).netloc, script["round"])
    stream = start(script.pieces(script["up"], "clientWrite"), timeout, [("script", script.query)])

    def messages() -> Iterator[bytes]:
        try:
            yield from stream
        except grpc.RpcError:
            pass

    body = script.digest(messages(), "clientRead")
    code, trailers = stream.code().value[0], dict[str, Any](stream.trailing_metadata() or [])
    return f"{code} {body} {trailers.get('x-sum', '-')} {'-' if code == script['status'] else repr(stream.details())}"


if len(sys.argv) == 1:
    run_client(call)
else:
    handler = grpc.method_handlers_generic_handler("differential.Exchange", {"Run": grpc.stream_stream_rpc_method_handler(serve)})
    server = grpc.server(concurrent.futures.ThreadPoolExecutor(500), [handler])
    server.add_insecure_port(f"127.0.0.1:{sys.argv[1]}")
    server.start()
    server.wait_for_termination()
