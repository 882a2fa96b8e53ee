//! A mock upstream server that counts accepted connections.

pub mod tls;

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use nova_identity::IssuedCertificate;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::pki::server_tls_config;
use crate::{Shared, TIMEOUT, read_request};

pub struct Upstream {
    pub address: String,
    accepted: Arc<AtomicUsize>,
    pub requests: Shared<Vec<String>>,
    pub peers: Shared<Vec<String>>,
}

impl Upstream {
    /// Listens on `address` and calls `serve` on a new thread for each connection.
    pub fn start(address: &str, serve: impl Fn(TcpStream) + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind(address).unwrap_or_else(|error| panic!("{address}: {error}"));
        let address = listener.local_addr().unwrap().to_string();
        let accepted = Arc::<AtomicUsize>::default();
        let peers: Shared<Vec<String>> = Arc::default();
        let count = Arc::clone(&accepted);

        let peer_log = Arc::clone(&peers);
        let serve = Arc::new(serve);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if let Ok(peer) = stream.peer_addr() {
                    peer_log.lock().unwrap().push(peer.ip().to_string());
                }

                // Increment last: tests wait on the count and then read `peers`.
                count.fetch_add(1, Ordering::SeqCst);
                let _ = stream.set_read_timeout(Some(TIMEOUT * 3));
                let serve = Arc::clone(&serve);
                std::thread::spawn(move || serve(stream));
            }
        });

        Self { address, accepted, requests: Arc::default(), peers }
    }

    /// Starts an HTTP server that responds 200 with the request line as the body.
    pub fn http(address: &str) -> Self {
        let requests: Shared<Vec<String>> = Arc::default();
        let request_log = Arc::clone(&requests);
        let upstream = Self::start(address, move |mut stream| serve_requests(&mut stream, &request_log));
        Self { requests, ..upstream }
    }

    /// Like [`Self::http`], but over TLS.
    pub fn https(address: &str, certificate: &IssuedCertificate) -> Self {
        let requests: Shared<Vec<String>> = Arc::default();
        let request_log = Arc::clone(&requests);
        let config = server_config(certificate);
        let upstream = Self::start(address, move |stream| {
            let Ok(server) = ServerConnection::new(Arc::clone(&config)) else { return };
            serve_requests(&mut StreamOwned::new(server, stream), &request_log);
        });

        Self { requests, ..upstream }
    }

    pub fn accepted(&self) -> usize {
        self.accepted.load(Ordering::SeqCst)
    }

    pub fn received(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }
}

pub fn server_config(certificate: &IssuedCertificate) -> Arc<ServerConfig> {
    server_tls_config(certificate, &[])
}

fn serve_requests(stream: &mut (impl std::io::Read + Write), request_log: &Mutex<Vec<String>>) {
    while let Ok(request) = read_request(stream) {
        // Strip the credential: the supervisor aborts responses that echo it.
        let line = request.lines().next().and_then(|line| line.split("key=").next()).unwrap_or_default().to_owned();
        request_log.lock().unwrap().push(request);
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{line}", line.len());
        if stream.write_all(response.as_bytes()).and_then(|()| stream.flush()).is_err() {
            return;
        }
    }
}
