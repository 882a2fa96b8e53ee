"""The shop's API server and its clients, none of which ever retries. Usage: shop.py serve|call|status|wait_denied."""

import http.client
import http.server
import signal
import socket
import sys
import threading
import time

TIMEOUT = 30


def count_order():
    with socket.create_connection(("redis", 6379), TIMEOUT) as connection:
        connection.sendall(b"INCR orders\r\n")
        reply = connection.makefile("rb").readline()
    if not reply.startswith(b":"):
        raise ValueError(f"Redis replied {reply}")
    return reply


class Api(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.respond(b"ok")

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.respond(count_order())

    def respond(self, body):
        self.send_response_only(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


def serve():
    http.server.ThreadingHTTPServer(("", 8000), Api).serve_forever()


def order(connection, headers={}):
    """Reconnects only after an error, or a response with `Connection: close`."""
    try:
        connection.request("POST", "/orders", b"{}", headers)
        response = connection.getresponse()
        body = response.read()
        if response.status != 200 or not body.startswith(b":"):
            raise ValueError(f"{response.status} {body}")
    except Exception:
        connection.close()
        raise


def repeat(name, request):
    while True:
        try:
            request()
            sys.stdout.write(f"ok {name}\n")
        except Exception as error:
            sys.stdout.write(f"failed {name}: {error!r}\n")
        time.sleep(0.3)


def call():
    web, api = (http.client.HTTPConnection(host, timeout=TIMEOUT) for host in ("web", "api.shop.svc.cluster.local"))
    threading.Thread(target=repeat, args=("nginx", lambda: order(web, {"Connection": "close"})), daemon=True).start()
    threading.Thread(target=repeat, args=("keep-alive", lambda: order(api)), daemon=True).start()
    repeat("redis", count_order)


def get_report(connection):
    connection.request("GET", "/report")
    response = connection.getresponse()
    response.read()
    return response.status


def status():
    print(get_report(http.client.HTTPConnection("api", timeout=TIMEOUT)))


def wait_denied():
    """Prints the first other status than 200 on one connection."""
    connection = http.client.HTTPConnection("api", timeout=TIMEOUT)
    try:
        while (code := get_report(connection)) == 200:
            open("/tmp/allowed", "w").close()
            time.sleep(0.05)
    except ConnectionError:
        # Revocation aborts a request that is in flight.
        connection.close()
        code = get_report(connection)
    print(code)


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
globals()[sys.argv[1]]()
