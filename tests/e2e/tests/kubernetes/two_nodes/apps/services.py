"""`serve` responds with the pod's name and the Host header. `call URL...` prints one line for each URL."""

import http.server
import os
import socket
import ssl
import sys
import urllib.error
import urllib.request


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{socket.gethostname()} {self.headers['Host']}".encode())


def call(url):
    context = ssl.create_default_context(cafile="/var/run/secrets/kubernetes.io/serviceaccount/ca.crt")
    # The API server also stands in for an external host, which its certificate does not name.
    context.check_hostname = False
    try:
        if url.startswith("tcp://"):
            host, port = url.removeprefix("tcp://").split(":")
            socket.create_connection((host, int(port)), timeout=60).close()
            return "connected"
        return urllib.request.urlopen(url, timeout=60, context=context).read().decode()
    except urllib.error.HTTPError as error:
        return error.code
    except OSError as error:
        return type(getattr(error, "reason", error)).__name__


if sys.argv[1] == "serve":
    http.server.ThreadingHTTPServer(("", 8080), Handler).serve_forever()
for url in sys.argv[2:]:
    print(call(os.path.expandvars(url)))
