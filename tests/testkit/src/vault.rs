//! HashiCorp's Vault, the program, as the credential store of a node. It listens on a Unix socket, and over TLS if wanted.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use nova_supervisor::identity::IssuedCertificate;
use serde_json::{Value, json};

use crate::programs::{self, KillOnDrop};
use crate::{HttpResponse, TIMEOUT, read_response, wait_until_within};

/// A program of 400 megabytes starts on a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Reads what nodes read.
const POLICY: &str = "path \"secret/data/nova/*\" { capabilities = [\"read\"] }";

pub struct Vault {
    program: PathBuf,
    dir: tempfile::TempDir,
    process: Option<KillOnDrop>,
    root_token: String,
    unseal_key: String,
}

impl Vault {
    /// A fresh store of kind KV version 2 at `secret`, with the policy `nova` and a token for it in a file. Panics if Vault
    /// is not installed.
    pub fn start() -> Self {
        Self::start_with(None)
    }

    /// The same, which also listens at an address, with this certificate.
    pub fn start_with(tls: Option<(&str, &IssuedCertificate)>) -> Self {
        let program = programs::installed("vault");
        let dir = tempfile::tempdir().expect("a folder");
        let path_of = |name: &str| dir.path().join(name);
        let mut listeners = vec![json!({"unix": {"address": path_of("vault.sock")}})];
        if let Some((address, issued)) = tls {
            fs::write(path_of("tls.crt"), issued.chain_pem()).expect("written");
            fs::write(path_of("tls.key"), issued.key_pem().as_bytes()).expect("written");
            // It would take the next port, which may be somebody else's.
            let cluster = address.replace("127.0.0.1", "127.0.0.2");
            let (certificate, key) = (path_of("tls.crt"), path_of("tls.key"));
            listeners.push(json!({"tcp": {
                "address": address, "cluster_address": cluster, "tls_cert_file": certificate, "tls_key_file": key,
            }}));
        }
        let storage = json!({"file": {"path": path_of("data"), "disable_clustering": true}});
        let config = json!({"storage": storage, "listener": listeners, "disable_mlock": true});
        fs::write(path_of("vault.json"), config.to_string()).expect("written");
        let mut vault = Self { program, dir, process: None, root_token: String::new(), unseal_key: String::new() };
        vault.spawn();
        vault.initialize();
        vault
    }

    /// Starts the program on what is on disk, and waits until it answers. It is sealed.
    pub fn spawn(&mut self) {
        let log = File::create(self.dir.path().join("log")).expect("a file");
        let mut command = programs::server_command(&self.program);
        command.arg("server").arg("-config").arg(self.dir.path().join("vault.json"));
        // Vault takes settings from its environment.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.stdin(Stdio::null()).stderr(log.try_clone().expect("a descriptor")).stdout(log);
        self.process = Some(KillOnDrop(command.spawn().expect("vault starts")));
        wait_until_within(STARTUP_TIMEOUT, "vault listens", || UnixStream::connect(self.socket()).is_ok());
    }

    /// Kills the program.
    pub fn stop(&mut self) {
        self.process = None;
    }

    pub fn unseal(&self) {
        self.admin_request("PUT", "sys/unseal", json!({"key": self.unseal_key}));
    }

    fn initialize(&mut self) {
        let keys = self.admin_request("PUT", "sys/init", json!({"secret_shares": 1, "secret_threshold": 1}));
        let text = |value: &Value| value.as_str().expect("a text").to_owned();
        (self.root_token, self.unseal_key) = (text(&keys["root_token"]), text(&keys["keys"][0]));
        self.unseal();
        let log = json!({"type": "file", "options": {"file_path": self.dir.path().join("audit.log")}});
        self.admin_request("PUT", "sys/audit/file", log);
        self.admin_request("POST", "sys/mounts/secret", json!({"type": "kv", "options": {"version": "2"}}));
        // It prepares itself in the background, and refuses everything until then.
        let first = json!({"data": {"value": "first"}});
        wait_until_within(STARTUP_TIMEOUT, "secrets are taken", || self.request("PUT", "secret/data/first", &first).status < 300);
        self.admin_request("PUT", "sys/policies/acl/nova", json!({"policy": POLICY}));
        self.write_token(&self.create_token("1h"));
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.path().join("vault.sock")
    }

    /// `[credentials]` of a node that asks this store, and asks often.
    pub fn config_section(&self, extra: &str) -> String {
        let (socket, token) = (self.socket(), self.token_file());
        let (socket, token) = (socket.display(), token.display());
        format!("[credentials]\nvault = \"unix://{socket}\"\ntoken_file = \"{token}\"\nrefresh = \"300ms\"\n{extra}\n")
    }

    /// Writes the fields of a secret below `secret/nova`.
    pub fn put_secret(&self, path: &str, fields: Value) {
        self.admin_request("PUT", &format!("secret/data/nova/{path}"), json!({"data": fields}));
    }

    /// A new token for the policy `nova`.
    pub fn create_token(&self, ttl: &str) -> String {
        let request = json!({"policies": ["nova"], "ttl": ttl, "renewable": true});
        let response = self.admin_request("POST", "auth/token/create", request);
        response["auth"]["client_token"].as_str().expect("a token").to_owned()
    }

    /// Puts a token where [`Vault::section`] says.
    pub fn write_token(&self, token: &str) {
        let temp = self.token_file().with_extension("new");
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temp).expect("made");
        writeln!(file, "{token}").expect("written");
        fs::rename(temp, self.token_file()).expect("renamed");
    }

    fn token_file(&self) -> PathBuf {
        self.dir.path().join("token")
    }

    /// What was asked for until now, and how often.
    pub fn request_counts(&self) -> BTreeMap<String, usize> {
        let log = fs::read_to_string(self.dir.path().join("audit.log")).expect("its log");
        let complete = log.rfind('\n').map_or("", |end| &log[..end]);
        let records = complete.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        let mut counts = BTreeMap::new();
        for record in records.filter(|record| record["type"] == "request" && record["request"]["operation"] != "create") {
            *counts.entry(record["request"]["path"].as_str().expect("a path").to_owned()).or_default() += 1;
        }
        counts
    }

    /// Has something done as the store's operator.
    pub fn admin_request(&self, method: &str, path: &str, body: Value) -> Value {
        let response = self.request(method, path, &body);
        assert!(response.status < 300, "{method} {path}: {} {}", response.status, response.text());
        serde_json::from_slice(&response.body).unwrap_or_default()
    }

    fn request(&self, method: &str, path: &str, body: &Value) -> HttpResponse {
        let mut stream = UnixStream::connect(self.socket()).expect("vault listens");
        stream.set_read_timeout(Some(TIMEOUT)).expect("set");
        let (body, root_token) = (body.to_string(), &self.root_token);
        let token = if root_token.is_empty() { String::new() } else { format!("X-Vault-Token: {root_token}\r\n") };
        let length = body.len();
        let head = format!("{method} /v1/{path} HTTP/1.1\r\nHost: localhost\r\n{token}Content-Length: {length}\r\n");
        stream.write_all(format!("{head}Connection: close\r\n\r\n{body}").as_bytes()).expect("sent");
        read_response(&mut stream).expect("an answer")
    }
}
