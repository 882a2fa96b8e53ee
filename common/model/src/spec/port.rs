//! Validates a pod's ports.

use nova_proto::ids::PortName;
use nova_proto::uds::SocketFile;

use super::checker::{Checker, Segment};
use super::types::{HealthSpec, PortSpec};
use crate::port::{MAX_PORTS, parse_certificate_name, parse_listen_addr, parse_socket_file};
use crate::proxies::{MAX_HEADERS, MAX_TRUSTED_PROXIES};
use crate::{HealthCheck, HealthPlan, Mode, Port, PortTarget, PortTls, Protocol, TrustedProxy};

pub(super) const SOCKET_FILE_REMEDY: &str = "use the name of a socket file, without a path";

/// Returns the valid ports and their combined health check plan.
pub(super) fn ports(c: &mut Checker, specs: &[PortSpec]) -> (Vec<Port>, HealthPlan) {
    let mut plans = Vec::new();
    let ports = c.list("ports", specs, MAX_PORTS, |c, spec, earlier| {
        let (check, plan) =
            spec.health.as_ref().map(|spec| c.within(Segment::Key("health"), |c| health(c, spec))).unzip();
        plans.extend(plan);
        let port = port(c, spec, check.unwrap_or_default())?;
        for error in port.validate() {
            c.report(error.key, [error]);
        }

        c.report("", port.check_conflicts(earlier));
        Some(port)
    });
    (ports, HealthPlan::strictest(plans))
}

fn port(c: &mut Checker, spec: &PortSpec, health: HealthCheck) -> Option<Port> {
    let name = c.parse("name", &spec.name, "use a name like https", PortName::new);
    let port = c.port("port", spec.port);
    let listen = spec.listen.as_ref().and_then(|addr| {
        c.parse("listen", addr, "use an address like 127.0.0.1:8080 or [::1]:8080", parse_listen_addr)
    });

    let target = match (spec.target_port, &spec.target_unix) {
        (None, None) => port.map(PortTarget::Tcp),
        (Some(port), None) => c.port("target_port", port).map(PortTarget::Tcp),
        (None, Some(file)) => {
            c.parse("target_unix", file, SOCKET_FILE_REMEDY, parse_socket_file).map(PortTarget::Socket)
        }
        (Some(_), Some(_)) => {
            c.fail("", "a port cannot have both target_port and target_unix", "keep one");
            None
        }
    };

    let mode = c.choice("mode", &spec.mode, &Mode::NAMES);
    let protocol = c.choice("protocol", spec.protocol.as_deref().unwrap_or("tcp"), &Protocol::NAMES);
    let certificate = spec.certificate.as_ref().and_then(|name| {
        c.parse("certificate", name, "use the name of a [[certificates]] entry", parse_certificate_name)
    });

    let trusted_proxies = c.list("trusted_proxies", &spec.trusted_proxies, MAX_TRUSTED_PROXIES, |c, proxy, _| {
        if !c.count("headers", proxy.headers.len(), MAX_HEADERS) {
            return None;
        }

        let parse = |from| TrustedProxy::new(from, proxy.headers.iter().map(String::as_str));
        c.parse("from", &proxy.from, "use a range like 10.0.0.0/8, or a SPIFFE ID", parse)
    });

    Some(Port {
        name: name?,
        port: port?,
        listen,
        target: target?,
        mode: mode?,
        protocol: protocol?,
        tls: PortTls { tls12: spec.tls12, certificate, strip_token: spec.strip_token },
        health,
        proxy_v2: spec.proxy_protocol_v2,
        trusted_proxies,
    })
}

fn health(c: &mut Checker, spec: &HealthSpec) -> (HealthCheck, HealthPlan) {
    let HealthSpec { disabled, ref http_path, grpc, interval_ms, timeout_ms, unhealthy_after } = *spec;
    let check = HealthCheck::new(http_path.as_deref(), grpc, disabled).map_err(|error| c.report("http_path", [error]));

    let mut plan = HealthPlan::default();
    for (key, value) in [("interval_ms", interval_ms), ("timeout_ms", timeout_ms), ("unhealthy_after", unhealthy_after)]
    {
        c.report(key, value.and_then(|value| plan.set(key, &value.into()).err()));
    }

    (check.unwrap_or_default(), plan)
}

/// Points every port at the single socket of an app that runs on the node. TCP target ports are ignored.
pub(super) fn redirect_to_socket(c: &mut Checker, ports: &mut [Port], file: &SocketFile) {
    for port in ports {
        if matches!(&port.target, PortTarget::Socket(other) if other != file.as_str()) {
            let message = format!("port {:?} targets a different socket than backend", port.name.as_str());
            c.fail("", message, "remove target_unix: the app has one socket for all ports");
        }
        port.target = PortTarget::Socket(file.as_str().to_owned());
    }
}
