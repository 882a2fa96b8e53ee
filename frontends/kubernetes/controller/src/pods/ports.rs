//! Derives a pod's ports from its containers, its Services and its `nova.io/ports` annotation.
//!
//! Different apps often share a ServiceAccount and a port name. So an endpoint's port is named after its protocol,
//! number and mode, and the names in the manifests are aliases that rules may use.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use nova_kube_api::names::PORTS_ANNOTATION;
use nova_model::spec::{HealthSpec, PortSpec, TrustedProxySpec};
use nova_model::{Mode, Protocol};
use serde::Deserialize;

use super::info::PodInfo;

/// A TCP port of a pod, and an item of the annotation. It has no setting that refers to the node.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PodPort {
    #[serde(rename = "port")]
    pub(crate) number: u16,
    /// The names in the manifests.
    #[serde(skip)]
    pub(crate) names: BTreeSet<String>,
    mode: Option<Mode>,
    protocol: Option<Protocol>,
    /// Whether connections also reach an app that listens only on `127.0.0.1`.
    pub(crate) loopback: bool,
    tls12: bool,
    strip_token: bool,
    proxy_protocol_v2: bool,
    trusted_proxies: Vec<TrustedProxy>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(deny_unknown_fields)]
struct TrustedProxy {
    from: String,
    headers: Vec<String>,
}

/// Returns the ports of `pod`, sorted by number.
pub(super) fn derive(pod: &PodInfo, services: &[&Service]) -> Result<Vec<PodPort>, String> {
    let mut ports: BTreeMap<u16, PodPort> = annotated(pod)?.into_iter().map(|port| (port.number, port)).collect();
    let declared = || pod.containers.iter().flat_map(|container| &container.ports);
    let mut targets: Vec<_> =
        service_ports(pod, services).filter_map(|port| Some((target(pod, port)?, port))).collect();

    for (number, port) in &targets {
        add_port(&mut ports, *number, None, port.app_protocol.as_deref().map(app_protocol));
    }

    for (number, name) in declared() {
        add_port(&mut ports, *number, name.as_deref(), name.as_deref().and_then(named_protocol));
    }

    // A port that Services name both `http` and `https` may serve both, which only `tcp` can carry.
    targets.sort_by_key(|(_, port)| port.name.as_deref().and_then(named_protocol) != Some(Protocol::Tcp));
    for (number, port) in &targets {
        let is_name_taken = declared().any(|(_, name)| *name == port.name);
        let alias = if is_name_taken { None } else { port.name.as_deref() };
        add_port(&mut ports, *number, alias, port.name.as_deref().and_then(named_protocol));
    }

    Ok(ports.into_values().collect())
}

/// Returns the name that stands for a port number in the parsed form of a rule.
pub(crate) fn numbered_port_name(number: impl std::fmt::Display) -> String {
    format!("port-{number}")
}

/// Returns whether `name` has the form of [`numbered_port_name`]. No manifest can give such a name to a port.
pub(crate) fn is_numbered_port_name(name: &str) -> bool {
    name.strip_prefix("port-").is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()))
}

impl PodPort {
    /// Returns the name of the endpoint's port, such as `http-8080`.
    pub(crate) fn endpoint_name(&self) -> String {
        let suffix = match self.mode {
            None | Some(Mode::Mtls) => "",
            Some(Mode::Tls) => "-tls",
            Some(Mode::Tcp) => "-plain",
        };
        format!("{}-{}{suffix}", self.protocol.unwrap_or(Protocol::Tcp).as_str(), self.number)
    }

    /// Returns every name by which a rule can refer to this port.
    pub(crate) fn aliases(&self) -> impl Iterator<Item = String> {
        self.names.iter().cloned().chain([numbered_port_name(self.number), self.endpoint_name()])
    }

    pub(super) fn spec(&self) -> PortSpec {
        let proxies = self.trusted_proxies.iter().cloned();
        PortSpec {
            name: self.endpoint_name(),
            port: self.number.into(),
            mode: self.mode.unwrap_or(Mode::Mtls).as_str().to_owned(),
            protocol: self.protocol.map(|protocol| protocol.as_str().to_owned()),
            tls12: self.tls12,
            strip_token: self.strip_token,
            proxy_protocol_v2: self.proxy_protocol_v2,
            trusted_proxies: proxies.map(|TrustedProxy { from, headers }| TrustedProxySpec { from, headers }).collect(),
            // The kubelet's probes decide readiness.
            health: Some(HealthSpec { disabled: true, ..HealthSpec::default() }),
            ..PortSpec::default()
        }
    }
}

/// Adds a port, or another name for it. The first protocol wins.
fn add_port(ports: &mut BTreeMap<u16, PodPort>, number: u16, name: Option<&str>, protocol: Option<Protocol>) {
    let port = ports.entry(number).or_insert_with(|| PodPort { number, ..PodPort::default() });
    if let Some(name) = name
        && !is_numbered_port_name(name)
    {
        port.names.insert(name.to_owned());
    }
    port.protocol = port.protocol.or(protocol);
}

fn annotated(pod: &PodInfo) -> Result<Vec<PodPort>, String> {
    let Some(text) = pod.annotations.get(PORTS_ANNOTATION) else { return Ok(Vec::new()) };
    let invalid = |cause: String| {
        let example = r#"[{"port": 8080, "mode": "tcp", "protocol": "http"}]"#;
        format!("the annotation {PORTS_ANNOTATION} is invalid: {cause}; write a list like {example}")
    };

    let ports: Vec<PodPort> = serde_json::from_str(text).map_err(|error| invalid(error.to_string()))?;
    let numbers: BTreeSet<_> = ports.iter().map(|port| port.number).filter(|number| *number > 0).collect();
    if numbers.len() == ports.len() { Ok(ports) } else { Err(invalid("each item needs its own port".to_owned())) }
}

/// Returns the TCP ports of the Services that select `pod`.
fn service_ports<'a>(pod: &PodInfo, services: &[&'a Service]) -> impl Iterator<Item = &'a ServicePort> {
    let selects = |selector: &BTreeMap<String, String>| {
        !selector.is_empty() && selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value))
    };
    let specs = services.iter().filter_map(|service| service.spec.as_ref());
    let specs = specs.filter(move |spec| spec.selector.as_ref().is_some_and(selects));
    let ports = specs.flat_map(|spec| spec.ports.iter().flatten());
    ports.filter(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"))
}

fn target(pod: &PodInfo, port: &ServicePort) -> Option<u16> {
    match &port.target_port {
        None => port.port.try_into().ok(),
        Some(IntOrString::Int(number)) => (*number).try_into().ok(),
        Some(IntOrString::String(name)) => {
            let mut declared = pod.containers.iter().flat_map(|container| &container.ports);
            declared.find(|(_, own)| own.as_ref() == Some(name)).map(|(number, _)| *number)
        }
    }
}

fn app_protocol(name: &str) -> Protocol {
    match name {
        "kubernetes.io/ws" => Protocol::Http,
        "kubernetes.io/h2c" => Protocol::Grpc,
        _ => named_protocol(&name.to_ascii_lowercase()).unwrap_or(Protocol::Tcp),
    }
}

/// Follows Istio's convention, `PROTOCOL[-SUFFIX]`.
fn named_protocol(name: &str) -> Option<Protocol> {
    match name.split('-').next()? {
        "grpc" if !name.starts_with("grpc-web") => Some(Protocol::Grpc),
        "http" | "grpc" => Some(Protocol::Http),
        "https" | "tls" => Some(Protocol::Tcp),
        _ => None,
    }
}
