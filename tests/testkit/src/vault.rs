//! Runs a real HashiCorp Vault as a node's credential store, on a Unix socket and optionally over TLS.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use nova_identity::IssuedCertificate;
use serde_json::{Value, json};

use crate::programs::{self, KillOnDrop};
use crate::{HttpResponse, TIMEOUT, read_response, wait_until_within};

/// Startup timeout, sized for a 400 MB binary on a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// ACL policy that grants read access to node secrets.
const POLICY: &str = "path \"secret/data/nova/*\" { capabilities = [\"read\"] }";

pub struct Vault {
    program: PathBuf,
    dir: tempfile::TempDir,
    process: Option<KillOnDrop>,
    root_token: String,
    unseal_key: String,
}

impl Vault {
    /// Starts Vault with an empty KV v2 engine at `secret`, a `nova` policy and a token file for that policy. Panics if
    /// Vault is not installed.
    pub fn start() -> Self {
        Self::start_with(None)
    }

    /// Like [`Self::start`], with an optional TLS listener on the given address and certificate.
    pub fn start_with(tls: Option<(&str, &IssuedCertificate)>) -> Self {
        let program = programs::installed("vault");
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| dir.path().join(name);
        let mut listeners = vec![json!({"unix": {"address": path_of("vault.sock")}})];
        if let Some((address, issued)) = tls {
            fs::write(path_of("tls.crt"), issued.chain_pem()).unwrap();
            fs::write(path_of("tls.key"), issued.key_pem().as_bytes()).unwrap();

            // The cluster address defaults to the next port, which another test may be using.
            let cluster = address.replace("127.0.0.1", "127.0.0.2");
            let certificate = path_of("tls.crt");
            let key = path_of("tls.key");
            listeners.push(json!({"tcp": {
                "address": address, "cluster_address": cluster, "tls_cert_file": certificate, "tls_key_file": key,
            }}));
        }

        let storage = json!({"file": {"path": path_of("data"), "disable_clustering": true}});
        let config = json!({"storage": storage, "listener": listeners, "disable_mlock": true});
        fs::write(path_of("vault.json"), config.to_string()).unwrap();
        let mut vault = Self { program, dir, process: None, root_token: String::new(), unseal_key: String::new() };
        vault.spawn();
        vault.initialize();
        vault
    }

    /// Spawns Vault on the existing storage and waits for its socket. Vault starts sealed.
    pub fn spawn(&mut self) {
        let log = File::create(self.dir.path().join("log")).unwrap();
        let mut command = programs::server_command(&self.program);
        command.arg("server").arg("-config").arg(self.dir.path().join("vault.json"));

        // Keep inherited `VAULT_*` variables from overriding the configuration.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.stdin(Stdio::null()).stderr(log.try_clone().unwrap()).stdout(log);
        self.process = Some(KillOnDrop(command.spawn().unwrap()));
        wait_until_within(STARTUP_TIMEOUT, "vault is listening", || UnixStream::connect(self.socket()).is_ok());
    }

    /// Kills the Vault process.
    pub fn stop(&mut self) {
        self.process = None;
    }

    pub fn unseal(&self) {
        self.admin_request("PUT", "sys/unseal", json!({"key": self.unseal_key}));
    }

    fn initialize(&mut self) {
        let keys = self.admin_request("PUT", "sys/init", json!({"secret_shares": 1, "secret_threshold": 1}));
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        self.root_token = text(&keys["root_token"]);
        self.unseal_key = text(&keys["keys"][0]);
        self.unseal();
        let log = json!({"type": "file", "options": {"file_path": self.dir.path().join("audit.log")}});
        self.admin_request("PUT", "sys/audit/file", log);
        self.admin_request("POST", "sys/mounts/secret", json!({"type": "kv", "options": {"version": "2"}}));

        // The KV engine initializes in the background and rejects requests until it is done.
        let first = json!({"data": {"value": "first"}});
        wait_until_within(STARTUP_TIMEOUT, "the KV engine accepts writes", || {
            self.request("PUT", "secret/data/first", &first).status < 300
        });
        self.admin_request("PUT", "sys/policies/acl/nova", json!({"policy": POLICY}));
        self.write_token(&self.create_token("1h"));
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.path().join("vault.sock")
    }

    /// Returns a `[credentials]` section that uses this Vault with a short refresh interval.
    pub fn config_section(&self, extra: &str) -> String {
        let socket = self.socket();
        let token = self.token_file();
        let socket = socket.display();
        let token = token.display();
        format!("[credentials]\nvault = \"unix://{socket}\"\ntoken_file = \"{token}\"\nrefresh = \"300ms\"\n{extra}\n")
    }

    /// Writes a secret under `secret/nova`.
    pub fn put_secret(&self, path: &str, fields: Value) {
        self.admin_request("PUT", &format!("secret/data/nova/{path}"), json!({"data": fields}));
    }

    /// Creates a token with the `nova` policy.
    pub fn create_token(&self, ttl: &str) -> String {
        let request = json!({"policies": ["nova"], "ttl": ttl, "renewable": true});
        let response = self.admin_request("POST", "auth/token/create", request);
        response["auth"]["client_token"].as_str().unwrap().to_owned()
    }

    /// Atomically replaces the token file named in [`Vault::config_section`].
    pub fn write_token(&self, token: &str) {
        let temp = self.token_file().with_extension("new");
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temp).unwrap();
        writeln!(file, "{token}").unwrap();
        fs::rename(temp, self.token_file()).unwrap();
    }

    fn token_file(&self) -> PathBuf {
        self.dir.path().join("token")
    }

    /// Returns the number of requests per path in Vault's audit log, excluding `create` operations.
    pub fn request_counts(&self) -> BTreeMap<String, usize> {
        let log = fs::read_to_string(self.dir.path().join("audit.log")).unwrap();
        let complete = log.rfind('\n').map_or("", |end| &log[..end]);
        let records = complete.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let mut counts = BTreeMap::new();

        for record in records.filter(|record| record["type"] == "request" && record["request"]["operation"] != "create")
        {
            *counts.entry(record["request"]["path"].as_str().unwrap().to_owned()).or_default() += 1;
        }

        counts
    }

    /// Sends a request with the root token and asserts that it succeeds.
    pub fn admin_request(&self, method: &str, path: &str, body: Value) -> Value {
        let response = self.request(method, path, &body);
        assert!(response.status < 300, "{method} {path}: {} {}", response.status, response.text());
        serde_json::from_slice(&response.body).unwrap_or_default()
    }

    fn request(&self, method: &str, path: &str, body: &Value) -> HttpResponse {
        let mut stream = UnixStream::connect(self.socket()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let body = body.to_string();
        let root_token = &self.root_token;
        let token = if root_token.is_empty() { String::new() } else { format!("X-Vault-Token: {root_token}\r\n") };
        let length = body.len();
        let head = format!("{method} /v1/{path} HTTP/1.1\r\nHost: localhost\r\n{token}Content-Length: {length}\r\n");
        stream.write_all(format!("{head}Connection: close\r\n\r\n{body}").as_bytes()).unwrap();
        read_response(&mut stream).unwrap()
    }
}
