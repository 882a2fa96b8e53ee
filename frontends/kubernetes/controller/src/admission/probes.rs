//! Points network probes at the supervisors' probe port, so that the kubelet starts no process for them.

use nova_kube_api::names::ISOLATION_ANNOTATION;
use nova_model::{MAX_PROBE_SECONDS, PROBE_PORT, Probe};
use serde_json::{Value, json};

/// Returns whether the supervisors should run the probes of `pod`.
pub(super) fn can_redirect(pod: &Value) -> bool {
    // A dedicated supervisor has no second instance to answer while it restarts.
    if pod["metadata"]["annotations"][ISOLATION_ANNOTATION] == "dedicated" {
        return false;
    }

    let containers = items(&pod["spec"]["initContainers"]).iter().chain(items(&pod["spec"]["containers"]));
    let mut ports = containers.flat_map(|container| items(&container["ports"]));
    ports.all(|port| port["containerPort"] != PROBE_PORT)
}

/// Returns whether `probe` is a request to the probe port.
pub(super) fn is_redirected(probe: &Value) -> bool {
    let request = &probe["httpGet"];
    let names_probe = request["path"].as_str().is_some_and(|path| Probe::parse(path).is_ok());
    request["port"] == PROBE_PORT && names_probe && is_plain(request)
}

/// Replaces the network handler of `probe` with a request to the probe port, if the supervisors can run it.
pub(super) fn redirect(probe: &mut Value, ports: &Value) {
    let is_slow = probe["timeoutSeconds"].as_u64().is_some_and(|seconds| seconds > MAX_PROBE_SECONDS);
    if is_slow || is_redirected(probe) {
        return;
    }

    let Some(probe) = probe.as_object_mut() else { return };
    for key in ["httpGet", "tcpSocket", "grpc"] {
        if let Some(translated) = probe.get(key).and_then(|handler| translate(key, handler, ports)) {
            let request = json!({"port": PROBE_PORT, "path": translated.to_string(), "scheme": "HTTP"});
            probe.remove(key);
            probe.insert("httpGet".to_owned(), request);
            return;
        }
    }
}

/// Returns the port of a handler: a number, or a name that the container's `ports` lack.
pub(super) fn resolve_port<'a>(handler: &'a Value, ports: &'a Value) -> &'a Value {
    let port = &handler["port"];
    let named = items(ports).iter().find(|declared| port.is_string() && declared["name"] == *port);
    named.map_or(port, |declared| &declared["containerPort"])
}

fn translate(key: &str, handler: &Value, ports: &Value) -> Option<Probe> {
    if !is_plain(handler) {
        return None;
    }

    let port = resolve_port(handler, ports).as_u64()?;
    let path = handler["path"].as_str().unwrap_or_default();
    let service = handler["service"].as_str().unwrap_or_default();

    let text = match key {
        "httpGet" => format!("/http/{port}/{}", path.strip_prefix('/').unwrap_or(path)),
        "grpc" => format!("/grpc/{port}/{service}"),
        _ => format!("/tcp/{port}"),
    };
    Probe::parse(&text).ok()
}

/// Returns whether a handler probes its own pod, without TLS or custom headers.
fn is_plain(handler: &Value) -> bool {
    handler["host"].as_str().is_none_or(str::is_empty)
        && handler["scheme"] != "HTTPS"
        && items(&handler["httpHeaders"]).is_empty()
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}
