//! The input and output of a client run.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use aws_lc_rs::digest::{SHA256, digest};
use nova_testkit::programs::{ProcessOutput, run, run_with_env};
use serde::Serialize;
use serde_json::{Value, json};

/// Body sizes around the buffer boundaries of the servers and the supervisor.
pub(crate) const SIZES: [usize; 8] = [0, 1, 4095, 4096, 4097, 65_535, 1 << 20, 10_000_000];
pub(crate) const TE_TRAILERS: (&str, &str) = ("TE", "trailers");

/// A target and its requests. Our own client programs read this as JSON.
#[derive(Serialize)]
pub(crate) struct Task<'a> {
    #[serde(flatten)]
    pub(crate) target: &'a Target,
    pub(crate) http2: bool,
    /// Whether the client keeps its defaults, and finds the proxy and the trusted roots in [`Target::env`].
    pub(crate) from_env: bool,
    pub(crate) calls: &'a [RequestSpec],
}

/// The address, proxy and TLS identity for a client to use.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Target {
    /// Base URL: scheme, host and port.
    pub(crate) base: String,
    /// IP address to connect to, or empty if the proxy resolves the host.
    pub(crate) connect: String,
    pub(crate) proxy: String,
    /// Whether `http://` URLs also use a CONNECT tunnel.
    pub(crate) tunnel: bool,
    pub(crate) ca: String,
    pub(crate) cert: String,
    pub(crate) key: String,
    /// The complete environment of the client, if it runs as a guest's app.
    #[serde(skip)]
    pub(crate) env: Option<BTreeMap<String, String>>,
}

impl Target {
    /// Returns a target with the same URL, for a client that is configured only by `env`.
    pub(crate) fn with_only_env(self, env: BTreeMap<String, String>) -> Self {
        Self { base: self.base, env: Some(env), ..Self::default() }
    }

    /// Runs a client in the target's environment, or else in the test's own without its proxy variables.
    pub(crate) fn run(&self, dir: &Path, command: &mut Command) -> ProcessOutput {
        match &self.env {
            Some(env) => run_with_env(Stdio::null(), dir, command.env_clear().envs(env)),
            None => run(dir, command),
        }
    }

    /// Returns the IP address and port to connect to.
    pub(crate) fn address(&self) -> String {
        format!("{}:{}", self.connect, self.host_and_port().1)
    }

    /// Returns the host and port of the base URL.
    pub(crate) fn host_and_port(&self) -> (&str, &str) {
        self.base.rsplit('/').next().and_then(|authority| authority.split_once(':')).unwrap()
    }
}

/// A request, and the number of concurrent copies to send.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct RequestSpec {
    pub(crate) name: String,
    pub(crate) method: &'static str,
    /// Path and query. The Python libraries also accept an absolute URL.
    pub(crate) target: String,
    pub(crate) fields: Vec<(&'static str, &'static str)>,
    /// Path of the file that holds the body, or empty.
    pub(crate) body: String,
    /// Whether to send `Content-Length`.
    pub(crate) sized: bool,
    pub(crate) times: usize,
    /// Whether to send `Expect: 100-continue`. `None` leaves that to the client.
    pub(crate) expect: Option<bool>,
    /// Whether curl waits for a connection that the copies can share, instead of opening one for each.
    pub(crate) multiplex: bool,
    /// A proxy for this request only, or empty. Supported by requests, httpx and aiohttp.
    pub(crate) proxy: String,
}

impl RequestSpec {
    pub(crate) fn named(self, name: &str) -> Self {
        Self { name: name.to_owned(), ..self }
    }

    pub(crate) fn with_method(self, method: &'static str) -> Self {
        Self { name: format!("{method} {}", self.name), method, ..self }
    }

    pub(crate) fn with_header(mut self, header: (&'static str, &'static str)) -> Self {
        if header != TE_TRAILERS {
            self.name = format!("{} {}: {}", self.name, header.0, header.1);
        }
        self.fields.push(header);
        self
    }
}

pub(crate) fn get(target: &str) -> RequestSpec {
    RequestSpec {
        name: target.to_owned(),
        method: "GET",
        target: target.to_owned(),
        fields: Vec::new(),
        body: String::new(),
        sized: true,
        times: 1,
        expect: None,
        multiplex: false,
        proxy: String::new(),
    }
}

/// Returns a POST request that sends the file `body` without a length.
pub(crate) fn upload(target: &str, body: &str) -> RequestSpec {
    RequestSpec { body: body.to_owned(), sized: false, expect: Some(false), ..get(target).with_method("POST") }
}

/// Returns the deterministic content of a body of `size` bytes.
pub(crate) fn content(size: usize) -> Vec<u8> {
    (0..251).cycle().take(size).collect()
}

/// Returns the digest that clients report as the `sum` of a body.
pub(crate) fn checksum(body: &[u8]) -> String {
    hex::encode(digest(&SHA256, body))
}

/// Finds a value in the `fields` or `trailers` of a result.
pub(crate) fn field<'a>(fields: &'a Value, name: &str) -> Option<&'a str> {
    let pair = fields.as_array()?.iter().find(|pair| pair[0].as_str().unwrap().eq_ignore_ascii_case(name))?;
    pair[1].as_str()
}

/// Asserts that a result is the supervisor's 403 response, with its problem document.
#[track_caller]
pub(crate) fn assert_denied(result: &Value) {
    assert_eq!(result["status"], 403, "{result}");
    assert_eq!(field(&result["fields"], "content-type"), Some("application/problem+json"), "{result}");

    let problem: Value = serde_json::from_str(result["text"].as_str().unwrap()).unwrap();
    assert_eq!(problem["status"], 403, "{result}");
}

/// Converts the output of a command-line client to the result format of the other clients.
pub(crate) fn to_result(name: &str, output: &ProcessOutput) -> Value {
    let sum = checksum(output.stdout.as_bytes());
    let error = if output.success { "" } else { &output.stderr };
    json!({"call": name, "exit": i32::from(!output.success), "length": output.stdout.len(), "sum": sum, "failed": error})
}
