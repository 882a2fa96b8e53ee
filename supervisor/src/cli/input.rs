//! The arguments of `explain`, which describe a call as a query, as options or as JSON.

use std::io::Read;

use clap::{Args, ValueEnum};
use nova_daemon::terminal::CliError;
use serde_json::{Map, Value};

/// Limit on standard input, larger than any valid decision input.
const MAX_INPUT_BYTES: u64 = 64 * 1024;

#[derive(Args)]
pub(crate) struct ExplainArgs {
    /// Call to explain, or "uds" followed by a pod
    ///
    /// For example, "x -> service-a GET /v1/orders", "x -> api.example.com:443" or "x -> GET https://example.com/a".
    #[arg(value_name = "PAIR", conflicts_with_all = ["input", "direction", "phase", "source", "target", "port", "peer", "peer_ca", "src_ip", "dest_host", "dest_port", "icmp", "protocol", "method", "path"])]
    pub(super) pair: Option<String>,
    /// With "uds": UID of a pod whose app has a Unix socket on the node
    #[arg(value_name = "POD", requires = "pair", conflicts_with = "revision")]
    pod: Option<String>,
    /// Evaluate this revision instead of the active one (requires PAIR)
    #[arg(long, value_name = "REVISION", requires = "pair")]
    pub(super) revision: Option<String>,
    /// Complete input as JSON, or - to read it from standard input
    #[arg(long, value_name = "JSON", conflicts_with_all = ["direction", "phase", "source", "target", "port", "peer", "peer_ca", "src_ip", "dest_host", "dest_port", "icmp", "protocol", "method", "path"])]
    input: Option<String>,
    /// Direction of the call, relative to the workload
    #[arg(long, value_enum, required_unless_present_any = ["input", "pair"])]
    direction: Option<Direction>,
    /// Decision phase
    ///
    /// connect checks whether the peers may connect at all, opaque covers uninspected bytes, and request covers one
    /// HTTP request. Defaults to request with --method, opaque with --icmp or UDP, and connect otherwise.
    #[arg(long, value_enum)]
    phase: Option<Phase>,
    /// Egress: calling workload
    #[arg(long, value_name = "WORKLOAD")]
    source: Option<String>,
    /// Egress: destination host
    #[arg(long, value_name = "HOST")]
    dest_host: Option<String>,
    /// Egress: destination port
    #[arg(long, value_name = "PORT")]
    dest_port: Option<u16>,
    /// Egress: ICMP message type (echo), instead of a port
    #[arg(long, value_name = "TYPE", conflicts_with = "dest_port")]
    icmp: Option<String>,
    /// Egress: udp for a flow, or dns for an SRV or TXT lookup [default: TCP]
    #[arg(long, value_parser = ["udp", "dns"], conflicts_with = "icmp")]
    protocol: Option<String>,
    /// Ingress: target workload
    #[arg(long, value_name = "WORKLOAD")]
    target: Option<String>,
    /// Ingress: name of the target port
    #[arg(long, value_name = "NAME")]
    port: Option<String>,
    /// Ingress: SPIFFE ID of the caller
    #[arg(long, value_name = "SPIFFE_ID")]
    peer: Option<String>,
    /// Ingress: CA of the caller [default with --peer: spiffe, our own]
    #[arg(long, value_name = "NAME")]
    peer_ca: Option<String>,
    /// Ingress: address of the caller
    #[arg(long, value_name = "IP")]
    src_ip: Option<String>,
    /// HTTP method
    #[arg(long)]
    method: Option<String>,
    /// HTTP path, without a query
    #[arg(long)]
    path: Option<String>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Direction {
    Egress,
    Ingress,
}

#[derive(Clone, Copy, ValueEnum)]
enum Phase {
    Connect,
    Opaque,
    Request,
}

/// The keyword in place of `PAIR` that selects a socket diagnosis.
const SOCKET_KEYWORD: &str = "uds";

impl ExplainArgs {
    /// Returns the pod UID if the arguments have the form `uds POD`.
    pub(super) fn socket_pod(&self) -> Result<Option<String>, CliError> {
        let is_socket = self.pair.as_deref() == Some(SOCKET_KEYWORD);
        match &self.pod {
            Some(pod) if is_socket => Ok(Some(pod.clone())),
            None if !is_socket => Ok(None),
            None => Err(CliError::BadInput("uds requires a pod (remedy: add the uid of a pod after it)".to_owned())),
            Some(_) => {
                let remedy = "put it in quotes, such as \"x -> service-a GET /v1/orders\"";
                Err(CliError::BadInput(format!("a pair must be a single argument (remedy: {remedy})")))
            }
        }
    }

    /// Returns the decision input as JSON. The supervisor validates its fields.
    pub(super) fn input(&self) -> Result<Value, CliError> {
        match self.input.as_deref() {
            Some("-") => parse(&read_stdin()?),
            Some(text) => parse(text),
            None => Ok(Value::Object(self.input_from_options())),
        }
    }

    fn input_from_options(&self) -> Map<String, Value> {
        let is_request = self.method.is_some() || self.path.is_some();
        let is_opaque = self.icmp.is_some() || self.protocol.as_deref() == Some("udp");
        let phase = self.phase.unwrap_or(match (is_request, is_opaque) {
            (true, _) => Phase::Request,
            (false, true) => Phase::Opaque,
            (false, false) => Phase::Connect,
        });

        let default_ca = || self.peer.is_some().then(|| nova_engine::input::LOCAL_CA.to_owned());
        let fields = [
            ("direction", self.direction.map(value_name)),
            ("phase", Some(value_name(phase))),
            ("source", self.source.clone()),
            ("target", self.target.clone()),
            ("port", self.port.clone()),
            ("peer", self.peer.clone()),
            ("peer_ca", self.peer_ca.clone().or_else(default_ca)),
            ("src_ip", self.src_ip.clone()),
            ("dest_host", self.dest_host.clone()),
            ("icmp", self.icmp.clone()),
            ("protocol", self.protocol.clone()),
            ("method", self.method.clone()),
            ("path", self.path.clone()),
        ];

        let mut input: Map<_, _> =
            fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), Value::String(value?)))).collect();
        if let Some(port) = self.dest_port {
            input.insert("dest_port".to_owned(), port.into());
        }

        input
    }
}

fn value_name(value: impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

fn parse(text: &str) -> Result<Value, CliError> {
    serde_json::from_str(text).map_err(|error| {
        let remedy = "pass the \"input\" object of an audit record";
        CliError::BadInput(format!("--input is not JSON: {error} (remedy: {remedy})"))
    })
}

fn read_stdin() -> Result<String, CliError> {
    let mut text = String::new();
    let result = std::io::stdin().take(MAX_INPUT_BYTES).read_to_string(&mut text);
    result.map_err(|error| CliError::BadInput(format!("failed to read standard input: {error}")))?;
    Ok(text)
}
