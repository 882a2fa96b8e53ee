//! Parses the request-level keys of a rule: `http`, `grpc`, `tls`, `sni`, `app_credentials` and `get_body`.

use nova_engine::condition::{Block, MAX_PATHS, RuleEntry, StringSet, parse_string_set};
use nova_engine::data::{AppCredentials, UpstreamTls};
use nova_engine::path::pattern::PathPattern;
use nova_model::yaml::{Map, Node, Reader};

use super::{Destination, HostPattern};

/// Valid keys of `grpc`, which is shorthand for an `http` block.
pub(super) const GRPC_KEYS: [&str; 2] = ["services", "methods"];
/// Maximum length of the `services` and `methods` lists.
const MAX_NAMES: usize = 256;

/// Reads the `http` or `grpc` block into `rule`, and returns whether it is `grpc`.
///
/// Returns `None` if the block is invalid, because a rule without its block would allow more.
pub(super) fn read(reader: &mut Reader<'_>, map: &Map<'_>, rule: &mut RuleEntry) -> Option<bool> {
    let http = map.get("http");
    let grpc = map.get("grpc");
    rule.l4 = http.is_none() && grpc.is_none();

    match (http, grpc) {
        (None, None) => {}
        (Some(node), None) => {
            let map = Block::Http.map(reader, node, &[])?;
            Block::Http.read(reader, &map, rule)?;
        }
        (None, Some(node)) => read_grpc(reader, node, rule)?,
        (Some(_), Some(_)) => {
            let remedy = "keep one: grpc is shorthand for an http block";
            reader.fail(map.position, "a rule cannot have both http and grpc", remedy);
            return None;
        }
    }

    Some(grpc.is_some())
}

/// Compiles a `grpc` block to POST requests for `/service/method`.
fn read_grpc(reader: &mut Reader<'_>, node: &Node, rule: &mut RuleEntry) -> Option<()> {
    let map = reader.map(node, "grpc", &GRPC_KEYS)?;
    let services = reader.require(&map, "services", "[orders.v1.Orders]")?;
    let remedy = "use fully qualified names like orders.v1.Orders";
    let services = parse_string_set(reader, services, "services", MAX_NAMES, remedy, validate_grpc_service)?;

    let methods = match map.get("methods") {
        Some(list) => {
            let remedy = "use names like GetOrder, or omit methods";
            parse_string_set(reader, list, "methods", MAX_NAMES, remedy, validate_grpc_method)?
        }
        None => StringSet::new(),
    };

    if services.len() * methods.len().max(1) > MAX_PATHS {
        let remedy = "split the rule";
        reader.fail(map.position, format!("more than {MAX_PATHS} combinations of service and method"), remedy);
        return None;
    }

    rule.methods.insert("POST".to_owned(), true);
    for service in services.keys() {
        if methods.is_empty() {
            rule.add_path(PathPattern::Prefix(format!("/{service}/")));
        }
        for method in methods.keys() {
            rule.add_path(PathPattern::Exact(format!("/{service}/{method}")));
        }
    }

    Some(())
}

/// Reads `tls`. Returns the upstream TLS mode and whether the app's own TLS is intercepted.
pub(super) fn read_tls(reader: &mut Reader<'_>, map: &Map<'_>, to: &Destination, http: bool) -> (UpstreamTls, bool) {
    let default = match http {
        true if to.is_host_service() || matches!(to, Destination::External { port: 80, .. }) => UpstreamTls::None,
        true => UpstreamTls::Originate,
        false if map.get("credential").is_some() || to.spiffe_id().is_some() => UpstreamTls::Originate,
        false => UpstreamTls::Passthrough,
    };
    let Some(node) = map.get("tls") else { return (default, false) };

    let choices = [
        ("originate", (UpstreamTls::Originate, false)),
        ("passthrough", (UpstreamTls::Passthrough, false)),
        ("none", (if http { UpstreamTls::None } else { UpstreamTls::Optional }, false)),
        ("intercept", (UpstreamTls::Originate, true)),
    ];

    let Some((tls, intercept)) = reader.choice(node, "tls", &choices) else { return (default, false) };
    let external = matches!(to, Destination::External { .. });
    let workload = matches!(to, Destination::Workload { .. } | Destination::Labels { .. });
    if to.is_host_service() {
        reader.fail(node.position, "tls does not apply to a host service", "remove it");
    } else if intercept && matches!(to, Destination::External { host, .. } if host.is_any()) {
        reader.fail(node.position, "tls: intercept does not apply to any public host", "name the host or its domain");
    } else if intercept && !(external || workload) {
        reader.fail(node.position, "tls: intercept needs a host or a workload as destination", "remove it");
    } else if intercept && !http {
        let remedy = "add http with methods and paths, or use tls: passthrough";
        reader.fail(node.position, "tls: intercept inspects requests and needs an http block", remedy);
    } else if !intercept && !external {
        reader.fail(node.position, "tls only applies to a rule to an external host", "remove it");
    } else if http && tls == UpstreamTls::Passthrough {
        let message = "requests inside the app's own TLS cannot be read, so the http block can never match";
        let remedy = "use tls: originate and call http://, use tls: intercept, or drop the http block";
        reader.fail(node.position, message, remedy);
    }

    (tls, intercept)
}

/// Reads `sni`, and returns whether a ClientHello may omit the server name.
pub(super) fn read_sni_optional(reader: &mut Reader<'_>, map: &Map<'_>, to: &Destination, http: bool) -> bool {
    let Some(node) = map.get("sni") else { return false };
    if http || !matches!(to, Destination::External { .. }) {
        let message = "sni applies only to a rule to an external host without an http block";
        reader.fail(node.position, message, "remove it: no other rule requires a server name");
    }
    reader.choice(node, "sni", &[("required", false), ("optional", true)]).unwrap_or(false)
}

/// Reads `app_credentials`.
pub(super) fn read_app_credentials(
    reader: &mut Reader<'_>,
    map: &Map<'_>,
    to: &Destination,
    http: bool,
) -> AppCredentials {
    let Some(node) = map.get("app_credentials") else { return AppCredentials::Allow };
    require_inspected_host(reader, node, "app_credentials", to, http);

    let choices =
        [("allow", AppCredentials::Allow), ("remove", AppCredentials::Remove), ("deny", AppCredentials::Deny)];
    let mode = reader.choice(node, "app_credentials", &choices).unwrap_or_default();
    if mode == AppCredentials::Deny && matches!(to, Destination::External { host: HostPattern::Suffix(_), .. }) {
        let remedy = "name the exact host, or use app_credentials: remove";
        reader.fail(node.position, "app_credentials: deny cannot be used with a wildcard host", remedy);
    }

    mode
}

/// Reads `get_body`, and returns whether GET and HEAD requests with a body are denied.
pub(super) fn read_deny_get_body(reader: &mut Reader<'_>, map: &Map<'_>, to: &Destination, http: bool) -> bool {
    let Some(node) = map.get("get_body") else { return false };
    require_inspected_host(reader, node, "get_body", to, http);
    reader.choice(node, "get_body", &[("allow", false), ("deny", true)]).unwrap_or(false)
}

fn require_inspected_host(reader: &mut Reader<'_>, node: &Node, key: &str, to: &Destination, http: bool) {
    if !matches!(to, Destination::External { .. }) {
        reader.fail(node.position, format!("{key} applies only to a rule to an external host"), "remove it");
    } else if !http {
        reader.fail(node.position, format!("{key} needs an http block"), "add http with methods and paths");
    }
}

fn validate_grpc_service(text: &str) -> Result<(), &'static str> {
    let is_valid = text.len() <= 255 && text.split('.').all(is_identifier);
    if is_valid { Ok(()) } else { Err("not a full service name") }
}

fn validate_grpc_method(text: &str) -> Result<(), &'static str> {
    if text.len() <= 255 && is_identifier(text) { Ok(()) } else { Err("not a method name") }
}

/// Returns whether `text` is a Protocol Buffers identifier.
fn is_identifier(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

#[cfg(test)]
mod tests {
    use crate::rules::parse_all;

    #[test]
    fn reports_invalid_list_once() {
        let methods = format!("[{}]", vec!["GET"; 100].join(", "));
        for (block, expected) in [
            (format!("http: {{methods: {methods}}}"), "methods has 100 items"),
            ("http: {methods: GET}".to_owned(), "methods is a value, not a list"),
            ("http: {methods: []}".to_owned(), "methods is empty"),
            ("http: {paths: []}".to_owned(), "paths is empty"),
            ("grpc: {services: []}".to_owned(), "services is empty"),
            ("grpc: {services: s}".to_owned(), "services is a value, not a list"),
        ] {
            let rule = format!(
                "rules:\n- {{id: r, tenant: t, from: {{workload: x}}, to: {{workload: a, port: w}}, {block}}}\n"
            );
            let (_, report) = parse_all("rules.yaml", &rule, false, &|_| Ok(Vec::new()));
            let messages: Vec<_> = report.problems.iter().map(|diagnostic| diagnostic.message.as_str()).collect();
            assert!(matches!(messages.as_slice(), [only] if only.contains(expected)), "{block}: {messages:?}");
        }
    }
}
