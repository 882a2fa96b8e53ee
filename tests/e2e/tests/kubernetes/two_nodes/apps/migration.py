"""The services of migration.yaml and their client, none of which ever retries. Usage: migration.py ROLE."""

import http.client
import http.server
import itertools
import os
import signal
import socket
import socketserver
import sys
import threading
import time
import uuid

TIMEOUT = 30
ADDRESS = ("", 8080)
terminating = threading.Event()
# One connection for the life of the pod, so it must survive the end of audit mode.
upstream = http.client.HTTPConnection("api", timeout=TIMEOUT)


def get(connection, path):
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise ValueError(f"{response.status} {body}")
        return body
    except Exception:
        connection.close()
        raise


def read_store():
    with socket.create_connection(("store", 3306), TIMEOUT) as connection:
        return connection.makefile("rb").readline()


class Http(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        if self.path.startswith("/orders/"):
            body = get(upstream, f"/items/{uuid.uuid4()}")
        elif self.path.startswith("/items/"):
            body = read_store()
        else:
            body = b"orders 1\n"

        self.send_response_only(200)
        self.send_header("Content-Type", "text/plain")
        self.send_header("Content-Length", len(body))
        if terminating.is_set():
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)


class Store(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.sendall(b"hello\n")


def terminate(*_):
    """As in any cluster, a pod must serve until every client has seen that it is terminating."""
    terminating.set()
    threading.Timer(15, os._exit, [0]).start()


def call():
    for number in itertools.count():
        try:
            body = get(http.client.HTTPConnection("proxy", timeout=TIMEOUT), f"/orders/{number}")
            print("ok" if body == b"hello\n" else f"failed: {body}", flush=True)
        except Exception as error:
            print(f"failed: {error!r}", flush=True)
        time.sleep(0.1)


signal.signal(signal.SIGTERM, terminate)
if sys.argv[1] == "client":
    call()
elif sys.argv[1] == "store":
    socketserver.ThreadingTCPServer(ADDRESS, Store).serve_forever()
else:
    http.server.ThreadingHTTPServer(ADDRESS, Http).serve_forever()
