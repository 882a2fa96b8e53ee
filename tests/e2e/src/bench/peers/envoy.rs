//! Runs Envoy, and configures it for both ends of a mutual TLS connection.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{CALLEE, Protocol, Route, TlsFiles};
use crate::bench::case::ENVOY;
use crate::bench::testbed::{Proxy, Testbed, WORKERS, free_address, path_string, spiffe_id};
use crate::lab::spawn::stdout;

const ACCESS_LOG: &str = "envoy-access.log";

/// Starts an mTLS terminator in front of `app`, which is an address in Envoy's syntax.
pub(in crate::bench) fn start(
    testbed: &mut Testbed,
    program: &Path,
    files: &TlsFiles,
    app: &Value,
) -> anyhow::Result<Vec<Route>> {
    let client = json!({"authenticated": {"principal_name": {"exact": spiffe_id("x")}}});
    let mut hops = Vec::new();
    for protocol in [Protocol::Http, Protocol::Grpc, Protocol::Tcp] {
        let mut hop = Hop::new(testbed, protocol, &client, app)?;
        let settings = json!({
            "require_client_certificate": true,
            "disable_stateless_session_resumption": true,
            "common_tls_context": tls_context(files, protocol),
        });

        let tls = extension("transport_sockets.tls.v3.DownstreamTlsContext", settings);
        hop.listener["filter_chains"][0]["transport_socket"] = tls;
        hops.push(hop);
    }

    serve(testbed, program, &hops)
}

/// Starts an Envoy that accepts plaintext and calls `callees` over mutual TLS. Returns a route for each.
pub(in crate::bench) fn start_caller(
    testbed: &mut Testbed,
    program: &Path,
    files: &TlsFiles,
    callees: &[Route],
) -> anyhow::Result<Vec<Route>> {
    let mut hops = Vec::new();
    for callee in callees {
        let mut context = tls_context(files, callee.protocol);
        context["tls_params"] = json!({"tls_maximum_protocol_version": "TLSv1_3"});
        context["validation_context"]["match_typed_subject_alt_names"] =
            json!([{"san_type": "DNS", "matcher": {"exact": CALLEE}}]);

        let mut hop = Hop::new(testbed, callee.protocol, &json!({"any": true}), &address(callee.addr))?;
        hop.cluster["transport_socket"] =
            extension("transport_sockets.tls.v3.UpstreamTlsContext", json!({"common_tls_context": context}));
        hops.push(hop);
    }

    serve(testbed, program, &hops)
}

/// A listener and the cluster that it forwards to.
struct Hop {
    protocol: Protocol,
    addr: SocketAddr,
    listener: Value,
    cluster: Value,
}

impl Hop {
    /// Creates a plaintext hop to `upstream` for the RBAC principal `client`.
    fn new(testbed: &Testbed, protocol: Protocol, client: &Value, upstream: &Value) -> anyhow::Result<Self> {
        let addr = free_address("127.0.0.1")?;
        let name = format!("upstream-{}", addr.port());
        let log = extension("access_loggers.file.v3.FileAccessLog", json!({"path": testbed.dir().join(ACCESS_LOG)}));

        let filters = match protocol {
            Protocol::Http => vec![http_filter(&name, client, "GET", "/v1/orders/", &log)],
            Protocol::Grpc => vec![http_filter(&name, client, "POST", "/shop.v1.Orders/Get", &log)],
            Protocol::Tcp => tcp_filters(&name, client, &log).into(),
        };
        let listener = json!({"address": address(addr), "filter_chains": [{"filters": filters}]});

        let options = if protocol == Protocol::Grpc { "http2_protocol_options" } else { "http_protocol_options" };
        Ok(Self { protocol, addr, listener, cluster: cluster(&name, upstream, options) })
    }
}

fn serve(testbed: &mut Testbed, program: &Path, hops: &[Hop]) -> anyhow::Result<Vec<Route>> {
    let listeners: Vec<_> = hops.iter().map(|hop| &hop.listener).collect();
    let clusters: Vec<_> = hops.iter().map(|hop| &hop.cluster).collect();
    let config = json!({"static_resources": {"listeners": listeners, "clusters": clusters}});

    let proxy = Proxy { access_logs: vec![testbed.dir().join(ACCESS_LOG)], ..spawn(testbed, program, &config)? };
    for hop in hops {
        testbed.wait_for_port("envoy", hop.addr)?;
    }

    Ok(hops.iter().map(|hop| Route::new(ENVOY, hop.protocol, &proxy, hop.addr)).collect())
}

/// Starts Envoy with a bootstrap configuration, and does not wait for its listeners.
pub(in crate::bench) fn spawn(testbed: &mut Testbed, program: &Path, config: &Value) -> anyhow::Result<Proxy> {
    let file = path_string(&testbed.dir().join("envoy.json"));
    fs::write(&file, serde_json::to_vec_pretty(config)?)?;

    let envoy = path_string(program);
    let workers = WORKERS.to_string();
    let argv = [&envoy, "--concurrency", &workers, "--disable-hot-restart", "--log-level", "error", "-c", &file];
    let pid = testbed.start("envoy", &argv)?;

    // envoy  version: <commit>/<version>/<state>/<build>/<TLS library>
    let output = stdout(Command::new(program).arg("--version"))?;
    let version: Vec<_> = output.trim().rsplit(' ').next().unwrap_or_default().split('/').skip(1).collect();
    Ok(Proxy { pids: vec![pid], version: format!("Envoy {}", version.join(" ")), ..Proxy::default() })
}

pub(in crate::bench) fn address(addr: SocketAddr) -> Value {
    json!({"socket_address": {"address": addr.ip().to_string(), "port_value": addr.port()}})
}

/// Returns an RBAC permission that matches a header exactly.
pub(in crate::bench) fn header(name: &str, value: &str) -> Value {
    json!({"header": {"name": name, "string_match": {"exact": value}}})
}

fn tls_context(files: &TlsFiles, protocol: Protocol) -> Value {
    let alpn: &[&str] = match protocol {
        Protocol::Http => &["http/1.1"],
        Protocol::Grpc => &["h2"],
        Protocol::Tcp => &[],
    };

    let identity = json!({"filename": files.identity});
    json!({
        "alpn_protocols": alpn,
        "tls_certificates": [{"certificate_chain": identity, "private_key": identity}],
        "validation_context": {"trusted_ca": {"filename": files.ca}},
    })
}

fn http_filter(cluster: &str, client: &Value, method: &str, path: &str, log: &Value) -> Value {
    let request =
        json!({"and_rules": {"rules": [header(":method", method), {"url_path": {"path": {"prefix": path}}}]}});
    let route = json!({"match": {"prefix": "/"}, "route": {"cluster": cluster}});
    let settings = json!({
        "stat_prefix": cluster,
        "access_log": [log],
        "normalize_path": true,
        "use_remote_address": true,
        "forward_client_cert_details": "SANITIZE_SET",
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
        "http_filters": [
            extension("filters.http.rbac.v3.RBAC", json!({"rules": allow(client, &request)})),
            extension("filters.http.router.v3.Router", json!({})),
        ],
    });

    extension("filters.network.http_connection_manager.v3.HttpConnectionManager", settings)
}

fn tcp_filters(cluster: &str, client: &Value, log: &Value) -> [Value; 2] {
    let rbac = json!({"stat_prefix": "tcp", "rules": allow(client, &json!({"any": true}))});
    let proxy = json!({"stat_prefix": "tcp", "cluster": cluster, "access_log": [log]});
    [extension("filters.network.rbac.v3.RBAC", rbac), extension("filters.network.tcp_proxy.v3.TcpProxy", proxy)]
}

fn allow(client: &Value, permission: &Value) -> Value {
    json!({"policies": {"x": {"principals": [client], "permissions": [permission]}}})
}

fn cluster(name: &str, upstream: &Value, protocol_options: &str) -> Value {
    let endpoint = json!({"endpoint": {"address": upstream}});
    json!({
        "name": name,
        "load_assignment": {"cluster_name": name, "endpoints": [{"lb_endpoints": [endpoint]}]},
        "typed_extension_protocol_options": {"envoy.extensions.upstreams.http.v3.HttpProtocolOptions": {
            "@type": "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
            "explicit_http_config": {protocol_options: {}},
        }},
    })
}

fn extension(kind: &str, mut settings: Value) -> Value {
    settings["@type"] = format!("type.googleapis.com/envoy.extensions.{kind}").into();
    json!({"name": kind, "typed_config": settings})
}
