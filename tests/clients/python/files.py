"""Python's built-in HTTP/1.0 file server, for tests/interop."""

import argparse
import functools
import ssl
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

parser = argparse.ArgumentParser()
parser.add_argument("--port", type=int)
parser.add_argument("--cert")
parser.add_argument("--key")
parser.add_argument("--root")
arguments = parser.parse_args()


class Server(ThreadingHTTPServer):
    request_queue_size = 500


server = Server(("127.0.0.1", arguments.port), functools.partial(SimpleHTTPRequestHandler, directory=arguments.root))
if arguments.cert:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(arguments.cert, arguments.key)
    # Defer the handshake, so that a slow client does not block the accept loop.
    server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
