"""Serves HTTP on port 80 and HTTPS on port 443, and appends each request to requests.jsonl.

usage: upstream.py DIR, where DIR holds cert.pem and key.pem. Files below DIR/www are served as
they are, repositories there by git's smart protocol, and any other path returns "ok". Only below
/debian/ is a missing file an error. private.git needs a login. A Python script PATH.cgi reads the
body of a request for PATH, and prints the whole response.
"""

import http.server
import json
import os
import ssl
import subprocess
import sys
import threading

os.chdir(sys.argv[1])


class Handler(http.server.SimpleHTTPRequestHandler):
    def __init__(self, *args):
        super().__init__(*args, directory="www")

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0))).decode(errors="replace")
        headers = {name.lower(): value for name, value in self.headers.items()}
        with open("requests.jsonl", "a") as log:
            port = self.connection.getsockname()[1]
            request = {"port": port, "method": self.command, "path": self.path, "headers": headers, "body": body}
            print(json.dumps(request), file=log)
        if "/private.git/" in self.path and "authorization" not in headers:
            return self.wfile.write(b"HTTP/1.0 401 Unauthorized\r\nwww-authenticate: Basic\r\ncontent-length: 0\r\n\r\n")
        if os.path.isfile(script := self.translate_path(self.path) + ".cgi"):
            return self.wfile.write(subprocess.check_output([sys.executable, script], input=body.encode()))
        if ".git/" in self.path and os.path.isdir(self.translate_path(self.path.split(".git/")[0] + ".git")):
            return self.serve_git(body)
        if self.path.startswith("/debian/") or self.path != "/" and os.path.exists(self.translate_path(self.path)):
            return super().do_GET()
        self.send_response(200)
        self.send_header("content-length", "3")
        self.end_headers()
        self.wfile.write(b"ok\n")

    def serve_git(self, body):
        path, _, query = self.path.partition("?")
        variables = {
            "GIT_HTTP_EXPORT_ALL": "1",
            "PATH_TRANSLATED": os.path.abspath(self.translate_path(path)),
            "QUERY_STRING": query,
            "REQUEST_METHOD": self.command,
            "CONTENT_TYPE": self.headers.get("content-type", ""),
            "GIT_PROTOCOL": self.headers.get("git-protocol", ""),
        }
        response = subprocess.check_output(["git", "http-backend"], input=body.encode(), env=os.environ | variables)
        length = len(response.partition(b"\r\n\r\n")[2])
        self.wfile.write(b"HTTP/1.0 200 OK\r\nconnection: close\r\ncontent-length: %d\r\n" % length + response)

    do_POST = do_PUT = do_DELETE = do_GET

    def log_message(self, *_):
        pass


plain = http.server.ThreadingHTTPServer(("", 80), Handler)
secure = http.server.ThreadingHTTPServer(("", 443), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("cert.pem", "key.pem")
secure.socket = context.wrap_socket(secure.socket, server_side=True, do_handshake_on_connect=False)
threading.Thread(target=secure.serve_forever).start()
plain.serve_forever()
