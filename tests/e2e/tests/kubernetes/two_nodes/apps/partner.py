"""An HTTPS server that reports the names in a verified client certificate, and the claims of a bearer token."""

import base64
import http.server
import ssl


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        certificate = self.connection.getpeercert() or {}
        body = str(certificate.get("subjectAltName")).encode()
        if token := self.headers["Authorization"]:
            body += base64.urlsafe_b64decode(token.split(".")[1] + "==")

        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("/run/partner.pem")
context.load_verify_locations("/run/partner-clients.pem")
context.verify_mode = ssl.CERT_OPTIONAL

server = http.server.ThreadingHTTPServer(("10.88.0.1", 7443), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
