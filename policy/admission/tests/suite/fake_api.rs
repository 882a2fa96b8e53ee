//! A fake Kubernetes API server that serves list and watch for one resource.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::Value;

use crate::support::write_certificate;

pub(crate) struct FakeApiServer {
    pub(crate) address: SocketAddr,
    /// Events for the current watch, or for the next one if none is open.
    pub(crate) events: Sender<Value>,
    shared: Arc<Shared>,
}

struct Shared {
    tls: Arc<ServerConfig>,
    /// Status and body of the list response.
    list_response: Mutex<(u16, String)>,
    events: Mutex<Receiver<Value>>,
    /// Heads of all received requests.
    requests: Mutex<Vec<String>>,
}

impl FakeApiServer {
    /// Starts the server and writes its certificate to `tls.crt` in `dir`.
    pub(crate) fn start(dir: &Path) -> Self {
        let (certificate, key) = write_certificate(dir);
        let chain = vec![CertificateDer::from_pem_file(certificate).unwrap()];
        let tls = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, PrivateKeyDer::from_pem_file(key).unwrap())
            .unwrap();
        let (events, receiver) = mpsc::channel();
        let shared = Arc::new(Shared {
            tls: Arc::new(tls),
            list_response: Mutex::new((404, "404 page not found\n".to_owned())),
            events: Mutex::new(receiver),
            requests: Mutex::default(),
        });
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let server_state = Arc::clone(&shared);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (stream, shared) = (stream.unwrap(), Arc::clone(&server_state));
                // Clients may disconnect at any time.
                std::thread::spawn(move || shared.handle(stream).ok());
            }
        });
        Self { address, events, shared }
    }

    /// Sets the response to subsequent list requests.
    pub(crate) fn set_list_response(&self, status: u16, body: &Value) {
        *self.shared.list_response.lock().unwrap() = (status, body.to_string());
    }

    /// Returns the heads of all requests received so far.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.shared.requests.lock().unwrap().clone()
    }
}

impl Shared {
    fn handle(&self, stream: TcpStream) -> std::io::Result<()> {
        let connection = ServerConnection::new(Arc::clone(&self.tls)).unwrap();
        let mut stream = StreamOwned::new(connection, stream);
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte)?;
            head.push(byte[0]);
        }
        let head = String::from_utf8(head).unwrap();
        let is_watch = head.lines().next().is_some_and(|line| line.contains("watch=1"));
        self.requests.lock().unwrap().push(head);
        if is_watch {
            stream.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n")?;
            stream.flush()?;
            self.stream_events(&mut stream)?;
        } else {
            let (status, body) = self.list_response.lock().unwrap().clone();
            write!(stream, "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())?;
        }
        stream.conn.send_close_notify();
        stream.flush()
    }

    /// Writes watch events until an `ERROR` event or `null` ends the watch.
    fn stream_events(&self, stream: &mut impl Write) -> std::io::Result<()> {
        let events = self.events.lock().unwrap();
        while let Ok(event) = events.recv() {
            if event.is_null() {
                break;
            }
            writeln!(stream, "{event}")?;
            stream.flush()?;
            if event["type"] == "ERROR" {
                break;
            }
        }
        Ok(())
    }
}
