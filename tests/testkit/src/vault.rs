//! HashiCorp's Vault, the program, as the credential store of a node. It listens on a Unix socket, and over TLS if wanted.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use nova_supervisor::identity::Issued;
use serde_json::{Value, json};

use crate::programs::{self, Running};
use crate::{Answer, PATIENCE, read_answer, until_within};

/// A program of 400 megabytes starts on a busy machine.
const START: Duration = Duration::from_secs(60);
/// Reads what nodes read.
const POLICY: &str = "path \"secret/data/nova/*\" { capabilities = [\"read\"] }";

pub struct Vault {
    program: PathBuf,
    dir: tempfile::TempDir,
    process: Option<Running>,
    root: String,
    unseal: String,
}

impl Vault {
    /// A fresh store of kind KV version 2 at `secret`, with the policy `nova` and a token for it in a file. Panics if Vault
    /// is not installed.
    pub fn start() -> Self {
        Self::start_with(None)
    }

    /// The same, which also listens at an address, with this certificate.
    pub fn start_with(tls: Option<(&str, &Issued)>) -> Self {
        let program = programs::installed("vault");
        let dir = tempfile::tempdir().expect("a folder");
        let at = |name: &str| dir.path().join(name);
        let mut listeners = vec![json!({"unix": {"address": at("vault.sock")}})];
        if let Some((address, who)) = tls {
            fs::write(at("tls.crt"), who.chain_pem()).expect("written");
            fs::write(at("tls.key"), who.key_pem().as_bytes()).expect("written");
            // It would take the next port, which may be somebody else's.
            let cluster = address.replace("127.0.0.1", "127.0.0.2");
            let (certificate, key) = (at("tls.crt"), at("tls.key"));
            listeners.push(json!({"tcp": {
                "address": address, "cluster_address": cluster, "tls_cert_file": certificate, "tls_key_file": key,
            }}));
        }
        let storage = json!({"file": {"path": at("data"), "disable_clustering": true}});
        let config = json!({"storage": storage, "listener": listeners, "disable_mlock": true});
        fs::write(at("vault.json"), config.to_string()).expect("written");
        let mut vault = Self { program, dir, process: None, root: String::new(), unseal: String::new() };
        vault.run();
        vault.set_up();
        vault
    }

    /// Starts the program on what is on disk, and waits until it answers. It is sealed.
    pub fn run(&mut self) {
        let log = File::create(self.dir.path().join("log")).expect("a file");
        let mut command = programs::server(&self.program);
        command.arg("server").arg("-config").arg(self.dir.path().join("vault.json"));
        // Vault takes settings from its environment.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.stdin(Stdio::null()).stderr(log.try_clone().expect("a descriptor")).stdout(log);
        self.process = Some(Running(command.spawn().expect("vault starts")));
        until_within(START, "vault listens", || UnixStream::connect(self.socket()).is_ok());
    }

    /// Kills the program.
    pub fn stop(&mut self) {
        self.process = None;
    }

    pub fn unseal(&self) {
        self.order("PUT", "sys/unseal", json!({"key": self.unseal}));
    }

    fn set_up(&mut self) {
        let keys = self.order("PUT", "sys/init", json!({"secret_shares": 1, "secret_threshold": 1}));
        let text = |value: &Value| value.as_str().expect("a text").to_owned();
        (self.root, self.unseal) = (text(&keys["root_token"]), text(&keys["keys"][0]));
        self.unseal();
        let log = json!({"type": "file", "options": {"file_path": self.dir.path().join("audit.log")}});
        self.order("PUT", "sys/audit/file", log);
        self.order("POST", "sys/mounts/secret", json!({"type": "kv", "options": {"version": "2"}}));
        // It prepares itself in the background, and refuses everything until then.
        let first = json!({"data": {"value": "first"}});
        until_within(START, "secrets are taken", || self.ask("PUT", "secret/data/first", &first).status < 300);
        self.order("PUT", "sys/policies/acl/nova", json!({"policy": POLICY}));
        self.put_token(&self.token("1h"));
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.path().join("vault.sock")
    }

    /// `[credentials]` of a node that asks this store, and asks often.
    pub fn section(&self, more: &str) -> String {
        let (socket, token) = (self.socket(), self.token_file());
        let (socket, token) = (socket.display(), token.display());
        format!("[credentials]\nvault = \"unix://{socket}\"\ntoken_file = \"{token}\"\nrefresh = \"300ms\"\n{more}\n")
    }

    /// Writes the fields of a secret below `secret/nova`.
    pub fn put(&self, path: &str, fields: Value) {
        self.order("PUT", &format!("secret/data/nova/{path}"), json!({"data": fields}));
    }

    /// A new token for the policy `nova`.
    pub fn token(&self, ttl: &str) -> String {
        let wanted = json!({"policies": ["nova"], "ttl": ttl, "renewable": true});
        let made = self.order("POST", "auth/token/create", wanted);
        made["auth"]["client_token"].as_str().expect("a token").to_owned()
    }

    /// Puts a token where [`Vault::section`] says.
    pub fn put_token(&self, token: &str) {
        let beside = self.token_file().with_extension("new");
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&beside).expect("made");
        writeln!(file, "{token}").expect("written");
        fs::rename(beside, self.token_file()).expect("renamed");
    }

    fn token_file(&self) -> PathBuf {
        self.dir.path().join("token")
    }

    /// What was asked for until now, and how often.
    pub fn asked(&self) -> BTreeMap<String, usize> {
        let log = fs::read_to_string(self.dir.path().join("audit.log")).expect("its log");
        let whole = log.rfind('\n').map_or("", |end| &log[..end]);
        let lines = whole.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        let mut asked = BTreeMap::new();
        for line in lines.filter(|line| line["type"] == "request" && line["request"]["operation"] != "create") {
            *asked.entry(line["request"]["path"].as_str().expect("a path").to_owned()).or_default() += 1;
        }
        asked
    }

    /// Has something done as the store's operator.
    pub fn order(&self, method: &str, path: &str, body: Value) -> Value {
        let answer = self.ask(method, path, &body);
        assert!(answer.status < 300, "{method} {path}: {} {}", answer.status, answer.text());
        serde_json::from_slice(&answer.body).unwrap_or_default()
    }

    fn ask(&self, method: &str, path: &str, body: &Value) -> Answer {
        let mut stream = UnixStream::connect(self.socket()).expect("vault listens");
        stream.set_read_timeout(Some(PATIENCE)).expect("set");
        let (body, root) = (body.to_string(), &self.root);
        let token = if root.is_empty() { String::new() } else { format!("X-Vault-Token: {root}\r\n") };
        let length = body.len();
        let head = format!("{method} /v1/{path} HTTP/1.1\r\nHost: localhost\r\n{token}Content-Length: {length}\r\n");
        stream.write_all(format!("{head}Connection: close\r\n\r\n{body}").as_bytes()).expect("sent");
        read_answer(&mut stream).expect("an answer")
    }
}
