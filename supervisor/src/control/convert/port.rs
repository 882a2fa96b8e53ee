//! Converts the ports of an endpoint message.

use nova_daemon::report::InvalidFieldError;
use nova_model::{
    Backend, HealthCheck, HealthPlan, MAX_PORTS, MAX_TRUSTED_PROXIES, Mode, Port, PortTarget, PortTls, Protocol,
    TrustedProxy, parse_certificate_name, parse_listen_addr, parse_socket_file,
};
use nova_proto::control as proto;
use nova_proto::control::port::{Mode as ProtoMode, Proto};
use nova_proto::ids::PortName;
use nova_proto::phase::PhaseReason;

use super::{Diagnostics, port_number};

/// Converts an endpoint's ports and merges their health check plans. With a `Uds` backend, all ports share the app's
/// one socket.
pub(super) fn ports(
    messages: Vec<proto::Port>,
    backend: Option<&Backend>,
    diagnostics: &mut Diagnostics,
) -> (Vec<Port>, HealthPlan) {
    let socket = match backend {
        Some(Backend::Uds { file }) => Some(file.as_str()),
        _ => None,
    };

    let mut ports = Vec::new();
    let mut plans = Vec::new();

    if messages.len() > MAX_PORTS {
        diagnostics.add(PhaseReason::BadPort, format!("more than {MAX_PORTS} ports"));
    }

    for message in messages.into_iter().take(MAX_PORTS) {
        let prefix = format!("port {:?}: ", message.name);
        let mut errors = PortDiagnostics { prefix: &prefix, diagnostics };
        let Some(port) = port(message, socket, &mut plans, &mut errors) else { continue };
        for diagnostic in port.validate() {
            errors.add_diagnostic(&diagnostic);
        }

        for diagnostic in port.check_conflicts(&ports) {
            errors.diagnostics.add(PhaseReason::DuplicatePort, diagnostic.to_string());
        }

        ports.push(port);
    }

    (ports, HealthPlan::strictest(plans))
}

/// Collects diagnostics for one port, prefixing each with the port's name.
struct PortDiagnostics<'a> {
    prefix: &'a str,
    diagnostics: &'a mut Diagnostics,
}

impl PortDiagnostics<'_> {
    fn check<T>(&mut self, reason: PhaseReason, result: Result<T, impl ToString>) -> Option<T> {
        self.diagnostics.check(reason, result.map_err(|error| format!("{}{}", self.prefix, error.to_string())))
    }

    fn add_diagnostic(&mut self, diagnostic: &InvalidFieldError) {
        let reason = match diagnostic.key {
            "health" | "http_path" => PhaseReason::BadHealthCheck,
            "proxy_protocol_v2" => PhaseReason::UnsupportedFeature,
            _ => PhaseReason::BadPort,
        };
        self.diagnostics.add(reason, format!("{}{diagnostic}", self.prefix));
    }
}

fn port(
    message: proto::Port,
    socket: Option<&str>,
    plans: &mut Vec<HealthPlan>,
    errors: &mut PortDiagnostics<'_>,
) -> Option<Port> {
    let proto::Port {
        name,
        port,
        target_port,
        mode,
        protocol,
        target_unix,
        proxy_protocol_v2: proxy_v2,
        health,
        tls12,
        certificate,
        strip_token,
        trusted_proxies,
        listen,
    } = message;

    let unknown = |field: &str, value| format!("{field} {value} is not supported by this version");
    let known = ProtoMode::try_from(mode).ok().and_then(|mode| lookup(&Mode::NAMES, mode.as_str_name()));
    let mode = errors.check(PhaseReason::UnsupportedMode, known.ok_or_else(|| unknown("mode", mode)));
    let known = Proto::try_from(protocol).ok().and_then(|protocol| lookup(&Protocol::NAMES, protocol.as_str_name()));
    let protocol = errors.check(PhaseReason::UnsupportedProtocol, known.ok_or_else(|| unknown("protocol", protocol)));

    let certificate = (!certificate.is_empty()).then_some(certificate);
    let certificate = certificate.and_then(|name| {
        let parsed = parse_certificate_name(&name).map_err(|error| format!("certificate {name:?}: {error}"));
        errors.check(PhaseReason::BadPort, parsed)
    });

    let listen = if listen.is_empty() {
        None
    } else {
        let addr = parse_listen_addr(&listen).map_err(|error| format!("listen {listen:?}: {error}"));
        errors.check(PhaseReason::BadPort, addr)
    };

    let trusted_proxies = self::trusted_proxies(&trusted_proxies, errors);
    let target = errors.check(PhaseReason::BadTarget, self::target(target_port, &target_unix, socket));

    let health = match health {
        Some(health) => self::health(health, plans, errors),
        None => Some(HealthCheck::default()),
    };

    let number = errors
        .check(PhaseReason::BadPort, port_number(port).ok_or_else(|| format!("{port} is not between 1 and 65535")));
    let name = errors.diagnostics.check(PhaseReason::BadPort, PortName::new(name));
    Some(Port {
        name: name?,
        port: number?,
        listen,
        target: target?,
        mode: mode?,
        protocol: protocol?,
        tls: PortTls { tls12, certificate, strip_token },
        health: health?,
        proxy_v2,
        trusted_proxies,
    })
}

/// Looks up a protobuf enum name such as `MTLS` in a table of lower-case names.
fn lookup<T: Copy>(names: &[(&str, T)], name: &str) -> Option<T> {
    names.iter().find(|(candidate, _)| candidate.eq_ignore_ascii_case(name)).map(|(_, value)| *value)
}

fn trusted_proxies(messages: &[proto::TrustedProxy], errors: &mut PortDiagnostics<'_>) -> Vec<TrustedProxy> {
    if messages.len() > MAX_TRUSTED_PROXIES {
        errors.check::<()>(PhaseReason::BadPort, Err(format!("trusted_proxies: more than {MAX_TRUSTED_PROXIES}")));
    }

    let parse = |proxy: &proto::TrustedProxy| {
        let parsed = TrustedProxy::new(&proxy.from, proxy.headers.iter().map(String::as_str));
        errors.check(PhaseReason::BadPort, parsed.map_err(|error| format!("trusted_proxies: {error}")))
    };
    messages.iter().take(MAX_TRUSTED_PROXIES).filter_map(parse).collect()
}

/// Returns the port's target. `socket` is set if the app runs on the node, in which case `target_port` is ignored.
fn target(target_port: u32, target_unix: &str, socket: Option<&str>) -> Result<PortTarget, String> {
    if let Some(socket) = socket {
        let is_consistent = target_unix.is_empty() || target_unix == socket;
        if !is_consistent {
            return Err(format!("target_unix {target_unix:?} is not the app's socket, {socket:?}"));
        }
        return Ok(PortTarget::Socket(socket.to_owned()));
    }
    match (target_port, target_unix) {
        (0, "") => Err("either target_port or target_unix is required".to_owned()),
        (0, file) => {
            parse_socket_file(file).map(PortTarget::Socket).map_err(|error| format!("target_unix {file:?}: {error}"))
        }
        (port, "") => {
            port_number(port).map(PortTarget::Tcp).ok_or("target_port must be between 1 and 65535".to_owned())
        }
        _ => Err("target_port and target_unix are mutually exclusive".to_owned()),
    }
}

/// Converts a health check, recording a diagnostic if it is invalid. Zero values select the defaults.
fn health(
    message: proto::HealthCheck,
    plans: &mut Vec<HealthPlan>,
    errors: &mut PortDiagnostics<'_>,
) -> Option<HealthCheck> {
    let proto::HealthCheck { http_path, grpc, interval_ms, timeout_ms, unhealthy_after, disabled } = message;
    let mut plan = HealthPlan::default();
    let fields = [("interval_ms", interval_ms), ("timeout_ms", timeout_ms), ("unhealthy_after", unhealthy_after)];
    for (key, value) in fields.into_iter().filter(|(_, value)| *value != 0) {
        errors.check(PhaseReason::BadHealthCheck, plan.set(key, &value.into()));
    }

    plans.push(plan);
    let check = HealthCheck::new((!http_path.is_empty()).then_some(http_path.as_str()), grpc, disabled);
    errors.check(PhaseReason::BadHealthCheck, check)
}
