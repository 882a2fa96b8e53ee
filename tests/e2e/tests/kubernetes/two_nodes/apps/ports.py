"""Responds with the number of the port that received the request. Port 8443 serves TLS."""

import http.server
import socketserver
import ssl
import threading


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = str(self.server.server_address[1]).encode()
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("/files/cert.pem", "/files/key.pem")

for host, port in ("127.0.0.1", 7000), ("127.0.0.1", 7001), ("", 8080), ("", 9000), ("", 8443):
    server = socketserver.ThreadingTCPServer((host, port), Handler)
    if port == 8443:
        server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever).start()
threading.Event().wait()
