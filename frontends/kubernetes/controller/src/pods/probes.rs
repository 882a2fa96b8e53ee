//! Finds the probes that the webhook has pointed at the supervisors.

use k8s_openapi::api::core::v1::Container;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use nova_model::{PROBE_PORT, Probe};

/// Returns the probes that the kubelet requests for `container`. They cannot change while its pod exists.
pub(super) fn declared(container: &Container) -> Vec<String> {
    [&container.startup_probe, &container.readiness_probe, &container.liveness_probe]
        .into_iter()
        .filter_map(|probe| probe.as_ref()?.http_get.as_ref())
        .filter(|request| request.port == IntOrString::Int(PROBE_PORT.into()))
        .filter_map(|request| request.path.clone())
        .filter(|path| Probe::parse(path).is_ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn declares_only_redirected_probes() {
        let container = json!({
            "name": "app",
            "startupProbe": {"httpGet": {"port": 80, "path": "/tcp/1"}},
            "readinessProbe": {"httpGet": {"port": PROBE_PORT, "path": "/ready"}},
            "livenessProbe": {"httpGet": {"port": PROBE_PORT, "path": "/tcp/2"}},
        });
        assert_eq!(declared(&serde_json::from_value(container).unwrap()), ["/tcp/2"]);
    }
}
