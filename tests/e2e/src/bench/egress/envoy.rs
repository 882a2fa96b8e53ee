//! Configures Envoy as a forward proxy, with one listener per benchmark configuration.

use std::net::SocketAddr;
use std::path::Path;

use serde_json::{Value, json};

use super::{Hosts, LOCKED_PATH, ORDERS_PATH};
use crate::bench::peers::envoy::{address, header, spawn};
use crate::bench::testbed::{Proxy, Testbed};
use crate::bench::upstream::BEARER_TOKEN;

/// Socket names in the testbed directory.
pub(super) const PLAIN_SOCKET: &str = "envoy-open.sock";
pub(super) const CREDENTIAL_SOCKET: &str = "envoy-key.sock";
pub(super) const INTERCEPT_SOCKET: &str = "envoy-look.sock";

/// Circuit breaker threshold, above any connection count in the benchmark. Envoy's default of 1,024 would limit the
/// results.
const MAX_CONNECTIONS: u32 = 20_000;

pub(super) fn start(testbed: &mut Testbed, envoy: &Path, hosts: &Hosts, dns: SocketAddr) -> anyhow::Result<Proxy> {
    let config = config(testbed.dir(), hosts, dns);
    spawn(testbed, envoy, &config)
}

fn config(dir: &Path, hosts: &Hosts, dns: SocketAddr) -> Value {
    let pipe = |name: &str| json!({"pipe": {"path": dir.join(name)}});
    let plain_rules = [allow_get(&hosts.plain_host(), ORDERS_PATH), allow_connect(&hosts.raw_host())];

    let credential_rules = [allow_get(&hosts.credential_host(), LOCKED_PATH)];
    let intercept_rules = [allow_get(&hosts.intercept_host(), ORDERS_PATH)];
    json!({
        "static_resources": {
            "listeners": [
                listener("open", &pipe(PLAIN_SOCKET), &hcm(&plain_rules, "plain", None), None, dns),
                listener("key", &pipe(CREDENTIAL_SOCKET), &hcm(&credential_rules, "tls", Some(BEARER_TOKEN)), None, dns),
                listener("look", &pipe(INTERCEPT_SOCKET), &hcm(&intercept_rules, "tls", None), Some(downstream_tls(dir)), dns),
            ],
            "clusters": [cluster("plain", dns, None), cluster("tls", dns, Some(upstream_tls(dir)))],
        }
    })
}

fn allow_get(authority: &str, path: &str) -> Value {
    json!({"and_rules": {"rules": [
        header(":authority", authority), header(":method", "GET"),
        {"url_path": {"path": {"prefix": path}}},
    ]}})
}

fn allow_connect(authority: &str) -> Value {
    json!({"and_rules": {"rules": [header(":authority", authority), header(":method", "CONNECT")]}})
}

/// HTTP connection manager settings: RBAC permissions, routes and added headers.
struct HcmConfig {
    permissions: Vec<Value>,
    virtual_host: Value,
}

fn hcm(permissions: &[Value], cluster: &str, key: Option<&str>) -> HcmConfig {
    let mut virtual_host = json!({"name": "all", "domains": ["*"], "routes": [
        {"match": {"connect_matcher": {}}, "route": {
            "cluster": cluster, "timeout": "0s",
            "upgrade_configs": [{"upgrade_type": "CONNECT", "connect_config": {}}],
        }},
        {"match": {"prefix": "/"}, "route": {"cluster": cluster}},
    ]});

    if let Some(key) = key {
        virtual_host["request_headers_to_add"] = json!([{
            "header": {"key": "authorization", "value": format!("Bearer {key}")},
            "append_action": "OVERWRITE_IF_EXISTS_OR_ADD",
        }]);
    }

    HcmConfig { permissions: permissions.to_vec(), virtual_host }
}

fn listener(name: &str, address: &Value, hcm: &HcmConfig, tls: Option<Value>, dns: SocketAddr) -> Value {
    let manager = json!({
        "@type": "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": name,
        "http_protocol_options": {"allow_absolute_url": true},
        "upgrade_configs": [{"upgrade_type": "CONNECT"}],
        "route_config": {"virtual_hosts": [hcm.virtual_host]},
        "http_filters": [
            {"name": "envoy.filters.http.rbac", "typed_config": {
                "@type": "type.googleapis.com/envoy.extensions.filters.http.rbac.v3.RBAC",
                "rules": {"action": "ALLOW", "policies": {"out": {
                    "principals": [{"any": true}], "permissions": hcm.permissions,
                }}},
            }},
            {"name": "envoy.filters.http.dynamic_forward_proxy", "typed_config": {
                "@type": "type.googleapis.com/envoy.extensions.filters.http.dynamic_forward_proxy.v3.FilterConfig",
                "dns_cache_config": dns_cache_config(dns),
            }},
            {"name": "envoy.filters.http.router", "typed_config": {
                "@type": "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router",
            }},
        ],
    });

    let mut chain = json!({"filters": [
        {"name": "envoy.filters.network.http_connection_manager", "typed_config": manager},
    ]});
    if let Some(tls) = tls {
        chain["transport_socket"] = tls;
    }

    json!({"name": name, "address": address, "filter_chains": [chain]})
}

fn cluster(name: &str, dns: SocketAddr, tls: Option<Value>) -> Value {
    let thresholds = json!([{"max_connections": MAX_CONNECTIONS, "max_pending_requests": MAX_CONNECTIONS, "max_requests": MAX_CONNECTIONS}]);
    let mut cluster = json!({
        "name": name,
        "lb_policy": "CLUSTER_PROVIDED",
        "circuit_breakers": {"thresholds": thresholds},
        "cluster_type": {"name": "envoy.clusters.dynamic_forward_proxy", "typed_config": {
            "@type": "type.googleapis.com/envoy.extensions.clusters.dynamic_forward_proxy.v3.ClusterConfig",
            "dns_cache_config": dns_cache_config(dns),
        }},
    });

    if let Some(tls) = tls {
        cluster["transport_socket"] = tls;
        cluster["typed_extension_protocol_options"] = json!({
            "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": {
                "@type": "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
                "upstream_http_protocol_options": {"auto_sni": true, "auto_san_validation": true},
                "explicit_http_config": {"http_protocol_options": {}},
            },
        });
    }

    cluster
}

/// Returns the shared DNS cache configuration, which uses the same DNS server as the supervisor.
fn dns_cache_config(dns: SocketAddr) -> Value {
    json!({
        "name": "names",
        "dns_lookup_family": "V4_ONLY",
        "typed_dns_resolver_config": {"name": "envoy.network.dns_resolver.cares", "typed_config": {
            "@type": "type.googleapis.com/envoy.extensions.network.dns_resolver.cares.v3.CaresDnsResolverConfig",
            "resolvers": [address(dns)],
            "dns_resolver_options": {"no_default_search_domain": true},
        }},
    })
}

fn downstream_tls(dir: &Path) -> Value {
    json!({"name": "envoy.transport_sockets.tls", "typed_config": {
        "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext",
        "common_tls_context": {
            "tls_params": tls13_only(),
            "alpn_protocols": ["http/1.1"],
            "tls_certificates": [{
                "certificate_chain": {"filename": dir.join("web.pem")},
                "private_key": {"filename": dir.join("web.pem")},
            }],
        },
    }})
}

fn upstream_tls(dir: &Path) -> Value {
    json!({"name": "envoy.transport_sockets.tls", "typed_config": {
        "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
        "common_tls_context": {
            "tls_params": tls13_only(),
            "alpn_protocols": ["http/1.1"],
            "validation_context": {"trusted_ca": {"filename": dir.join("web-ca.pem")}},
        },
    }})
}

fn tls13_only() -> Value {
    json!({"tls_minimum_protocol_version": "TLSv1_3", "tls_maximum_protocol_version": "TLSv1_3"})
}
