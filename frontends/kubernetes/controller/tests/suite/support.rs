//! Helpers that run the webhook binary with a self-signed certificate and send it requests.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nova_testkit::programs::KillOnDrop;
use nova_testkit::wait_for_within;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};
use tempfile::TempDir;

/// Upper bound on any wait, generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Polls until `poll` returns a value. Panics after [`TIMEOUT`].
pub(crate) fn wait_for<T>(description: &str, poll: impl Fn() -> Option<T>) -> T {
    wait_for_within(TIMEOUT, description, poll)
}

pub(crate) fn admission_command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_nova-controller"));
    command.arg("--allow-no-landlock").stdin(Stdio::null()).env_remove("RUST_LOG");
    command
}

/// Writes a new self-signed certificate for 127.0.0.1 and its key to `dir`, and returns both paths.
pub(crate) fn write_certificate(dir: &Path) -> (PathBuf, PathBuf) {
    let pair = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
    let certificate = dir.join("tls.crt");
    let key = dir.join("tls.key");
    fs::write(&certificate, pair.cert.pem()).unwrap();
    fs::write(&key, pair.signing_key.serialize_pem()).unwrap();
    (certificate, key)
}

/// A running `nova-controller webhook`.
pub(crate) struct Webhook {
    pub(crate) dir: TempDir,
    pub(crate) process: KillOnDrop,
    address: SocketAddr,
}

impl Webhook {
    pub(crate) fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (certificate, key) = write_certificate(dir.path());
        let mut command = admission_command();
        command
            .args(["webhook", "--machine-class=kata", "--webhook-listen=127.0.0.1:0", "--webhook-certificate"])
            .arg(certificate)
            .arg("--webhook-key")
            .arg(key);

        let log = fs::File::create(dir.path().join("log")).unwrap();
        let mut process = KillOnDrop(command.stdout(Stdio::piped()).stderr(log).spawn().unwrap());
        let mut line = String::new();
        BufReader::new(process.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let address = line.trim().strip_prefix("listening on ").unwrap().parse().unwrap();
        Self { dir, process, address }
    }

    /// Returns the webhook's stderr so far.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap()
    }

    /// Opens a TLS connection that trusts only the certificate currently on disk.
    pub(crate) fn connect(&self) -> std::io::Result<StreamOwned<ClientConnection, TcpStream>> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.dir.path().join("tls.crt")).unwrap()).unwrap();

        let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();

        let name = ServerName::try_from("127.0.0.1").unwrap();
        let connection = ClientConnection::new(Arc::new(config), name).unwrap();
        let stream = StreamOwned::new(connection, TcpStream::connect(self.address)?);
        stream.sock.set_read_timeout(Some(TIMEOUT))?;
        Ok(stream)
    }

    /// Sends a request and returns the response status and body. Fails if the served certificate differs from the one
    /// on disk.
    pub(crate) fn try_request(&self, method: &str, path: &str, body: &str) -> std::io::Result<(u16, String)> {
        let mut stream = self.connect()?;
        let length = body.len();
        let head =
            format!("{method} {path} HTTP/1.1\r\nhost: nova\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
        stream.write_all((head + body).as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap();
        Ok((status, body.to_owned()))
    }

    pub(crate) fn request(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        self.try_request(method, path, body).unwrap()
    }

    /// Submits `object` for review. Returns the rejection message, or `None` if it is admitted.
    pub(crate) fn rejection(&self, group: &str, kind: &str, object: &Value) -> Option<String> {
        // The API server appends its timeout as a query parameter.
        let path = if group == "nova.io" { "/validate-resource?timeout=5s" } else { "/validate?timeout=5s" };
        let (status, body) = self.request("POST", path, &review(group, kind, object).to_string());
        assert_eq!(status, 200, "{body}");

        let reply: Value = serde_json::from_str(&body).unwrap();
        assert_eq!([&reply["apiVersion"], &reply["kind"]], ["admission.k8s.io/v1", "AdmissionReview"]);

        let response = &reply["response"];
        assert_eq!(response["uid"], "705ab4f5-6393-11e8-b7cc-42010a800002");

        let message = response["status"]["message"].as_str().map(str::to_owned);
        assert_eq!(response["allowed"], message.is_none(), "{reply}");
        message
    }
}

/// Builds the `AdmissionReview` that an API server sends when `object` is created.
pub(crate) fn review(group: &str, kind: &str, object: &Value) -> Value {
    json!({
        "kind": "AdmissionReview",
        "apiVersion": "admission.k8s.io/v1",
        "request": {
            "uid": "705ab4f5-6393-11e8-b7cc-42010a800002",
            "kind": {"group": group, "version": "v1", "kind": kind},
            "namespace": "shop",
            "operation": "CREATE",
            "userInfo": {"username": "alice", "groups": ["system:authenticated"]},
            "object": object,
            "oldObject": null,
            "dryRun": false,
            "options": {"kind": "CreateOptions", "apiVersion": "meta.k8s.io/v1"},
        },
    })
}
