//! Runs Envoy, and configures it as an mTLS terminator.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{Protocol, Route, TlsFiles};
use crate::bench::case::ENVOY;
use crate::bench::testbed::{Proxy, Testbed, WORKERS, free_address, path_string, spiffe_id};
use crate::lab::spawn::stdout;

/// Starts Envoy in front of the Unix socket `app`.
pub(in crate::bench) fn start(
    testbed: &mut Testbed,
    program: &Path,
    files: &TlsFiles,
    app: &str,
) -> anyhow::Result<Vec<Route>> {
    let http = free_address("127.0.0.1")?;
    let grpc = free_address("127.0.0.1")?;
    let tcp = free_address("127.0.0.1")?;

    let log_file = testbed.dir().join("envoy-access.log");
    let log = extension("access_loggers.file.v3.FileAccessLog", json!({"path": log_file}));
    let config = json!({"static_resources": {
        "listeners": [
            listener(http, files, &["http/1.1"], &[http_filter("app", "GET", "/v1/orders/", &log)]),
            listener(grpc, files, &["h2"], &[http_filter("grpc", "POST", "/shop.v1.Orders/Get", &log)]),
            listener(tcp, files, &[], &tcp_filters("app", &log)),
        ],
        "clusters": [cluster("app", app, "http_protocol_options"), cluster("grpc", app, "http2_protocol_options")],
    }});

    let proxy = Proxy { access_log: Some(log_file), ..spawn(testbed, program, &config)? };
    for addr in [http, grpc, tcp] {
        testbed.wait_for_port("envoy", addr)?;
    }

    Ok(vec![
        Route::new(ENVOY, Protocol::Http, &proxy, http),
        Route::new(ENVOY, Protocol::Grpc, &proxy, grpc),
        Route::new(ENVOY, Protocol::Tcp, &proxy, tcp),
    ])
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

fn listener(addr: SocketAddr, files: &TlsFiles, alpn: &[&str], filters: &[Value]) -> Value {
    let identity = json!({"filename": files.identity});
    let settings = json!({
        "require_client_certificate": true,
        "disable_stateless_session_resumption": true,
        "common_tls_context": {
            "alpn_protocols": alpn,
            "tls_certificates": [{"certificate_chain": identity, "private_key": identity}],
            "validation_context": {"trusted_ca": {"filename": files.ca}},
        },
    });

    let tls = extension("transport_sockets.tls.v3.DownstreamTlsContext", settings);
    json!({"address": address(addr), "filter_chains": [{"filters": filters, "transport_socket": tls}]})
}

fn http_filter(cluster: &str, method: &str, path: &str, log: &Value) -> Value {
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
            extension("filters.http.rbac.v3.RBAC", json!({"rules": allow_client(&request)})),
            extension("filters.http.router.v3.Router", json!({})),
        ],
    });

    extension("filters.network.http_connection_manager.v3.HttpConnectionManager", settings)
}

fn tcp_filters(cluster: &str, log: &Value) -> [Value; 2] {
    let rbac = json!({"stat_prefix": "tcp", "rules": allow_client(&json!({"any": true}))});
    let proxy = json!({"stat_prefix": "tcp", "cluster": cluster, "access_log": [log]});
    [extension("filters.network.rbac.v3.RBAC", rbac), extension("filters.network.tcp_proxy.v3.TcpProxy", proxy)]
}

fn allow_client(permission: &Value) -> Value {
    let client = json!({"authenticated": {"principal_name": {"exact": spiffe_id("x")}}});
    json!({"policies": {"x": {"principals": [client], "permissions": [permission]}}})
}

fn cluster(name: &str, socket: &str, protocol_options: &str) -> Value {
    let endpoint = json!({"endpoint": {"address": {"pipe": {"path": socket}}}});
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
