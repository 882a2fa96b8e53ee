"""An app with the habits that a Kubernetes pod may have. `lifecycle.py call URL` makes one request, without retries."""
import http.server, os, signal, socket, struct, sys, threading, time, urllib.request

state = {"healthy": True, "phase": "running"}


def call(url):
    return urllib.request.urlopen(url, timeout=60).read().decode()


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/break":
            state["healthy"] = False
        body = call("http://echo/") if self.path == "/call" else ""
        body = f"{body}{state['phase']}\n".encode()
        self.send_response(500 if self.path == "/healthz" and not state["healthy"] else 200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def serve_http(host, port):
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    server = type("Server", (http.server.ThreadingHTTPServer,), {"address_family": family})
    server((host, port), Handler).serve_forever()


def serve_grpc_health(port):
    """Responds to the first HTTP/2 request of each connection with SERVING."""
    frame = lambda kind, flags, stream, data: struct.pack(">IBI", len(data) << 8 | kind, flags, stream) + data
    header = lambda name, value: bytes([0, len(name)]) + name + bytes([len(value)]) + value
    listener = socket.create_server(("", port))
    while True:
        with listener.accept()[0] as client, client.makefile("rb") as reader:
            reader.read(24)
            client.sendall(frame(4, 0, 0, b""))
            while len(head := reader.read(9)) == 9:
                word, flags, stream = struct.unpack(">IBI", head)
                reader.read(word >> 8)
                if stream and flags & 1:
                    client.sendall(frame(1, 4, stream, b"\x88" + header(b"content-type", b"application/grpc"))
                                   + frame(0, 0, stream, b"\0\0\0\0\2\x08\1")
                                   + frame(1, 5, stream, header(b"grpc-status", b"0")))
                    break
            try:
                reader.read()
            except OSError:
                pass


if sys.argv[1] == "call":
    print(call(sys.argv[2]), end="")
else:
    signal.signal(signal.SIGTERM, lambda *_: state.update(phase="terminating"))
    # 3128 is Squid's port, and the relay's in other guests.
    for address in (os.environ["POD_IP"], 8080), ("0.0.0.0", 3128), ("::", 8082), ("127.0.0.1", 8083), ("", 8084):
        threading.Thread(target=serve_http, args=address, daemon=True).start()
    threading.Thread(target=serve_grpc_health, args=[9000], daemon=True).start()
    while not os.path.exists("/dev/shm/exit"):
        time.sleep(0.2)
