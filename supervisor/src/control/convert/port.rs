//! Ports of endpoints.

use nova_daemon::report::Mistake;
use nova_model::{
    Backend, HealthCheck, HealthPlan, MAX_PORTS, MAX_TRUSTED_PROXIES, Mode, Port, PortTarget, PortTls, Protocol,
    TrustedProxy, certificate_name, socket_file,
};
use nova_proto::control as proto;
use nova_proto::control::port::{Mode as ProtoMode, Proto};
use nova_proto::ids::PortName;

use super::{Mistakes, port_number};
use crate::control::why::Why;

/// The ports of an endpoint, and the plan for their health checks. An app on the node has one socket for all of them.
pub(super) fn ports(
    messages: Vec<proto::Port>,
    backend: Option<&Backend>,
    mistakes: &mut Mistakes,
) -> (Vec<Port>, HealthPlan) {
    let socket = match backend {
        Some(Backend::Uds { file }) => Some(file.as_str()),
        _ => None,
    };
    let (mut ports, mut plans) = (Vec::new(), Vec::new());
    if messages.len() > MAX_PORTS {
        mistakes.add(Why::BadPort, format!("more than {MAX_PORTS} ports"));
    }
    for message in messages.into_iter().take(MAX_PORTS) {
        let place = format!("port {:?}: ", message.name);
        let mut place = Place { name: &place, mistakes };
        let Some(port) = port(message, socket, &mut plans, &mut place) else { continue };
        for mistake in port.mistakes() {
            place.note(&mistake);
        }
        for mistake in port.clashes(&ports) {
            place.mistakes.note(Why::DuplicatePort, "", &mistake);
        }
        ports.push(port);
    }
    (ports, HealthPlan::strictest(plans))
}

/// Where mistakes of one port go.
struct Place<'a> {
    name: &'a str,
    mistakes: &'a mut Mistakes,
}

impl Place<'_> {
    fn keep<T>(&mut self, why: Why, result: Result<T, impl ToString>) -> Option<T> {
        self.mistakes.keep(why, result.map_err(|error| format!("{}{}", self.name, error.to_string())))
    }

    fn note(&mut self, mistake: &Mistake) {
        let why = match mistake.key {
            "health" | "http_path" => Why::BadHealthCheck,
            "proxy_protocol_v2" => Why::UnsupportedFeature,
            _ => Why::BadPort,
        };
        self.mistakes.note(why, self.name, mistake);
    }
}

fn port(
    message: proto::Port,
    socket: Option<&str>,
    plans: &mut Vec<HealthPlan>,
    place: &mut Place<'_>,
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
    } = message;
    let unknown = |what: &str, value| format!("{what} {value} is unknown to this version");
    let known = ProtoMode::try_from(mode).ok().and_then(|mode| named(&Mode::WORDS, mode.as_str_name()));
    let mode = place.keep(Why::UnsupportedMode, known.ok_or_else(|| unknown("mode", mode)));
    let known = Proto::try_from(protocol).ok().and_then(|protocol| named(&Protocol::WORDS, protocol.as_str_name()));
    let protocol = place.keep(Why::UnsupportedProtocol, known.ok_or_else(|| unknown("protocol", protocol)));
    let certificate = (!certificate.is_empty()).then_some(certificate);
    let certificate = certificate.and_then(|name| {
        place.keep(Why::BadPort, certificate_name(&name).map_err(|error| format!("certificate {name:?}: {error}")))
    });
    let trusted_proxies = self::trusted_proxies(&trusted_proxies, place);
    let target = place.keep(Why::BadTarget, self::target(target_port, &target_unix, socket));
    let health = match health {
        Some(health) => self::health(health, plans, place),
        None => Some(HealthCheck::default()),
    };
    let number = place.keep(Why::BadPort, port_number(port).ok_or_else(|| format!("{port} is not 1 to 65535")));
    let name = place.mistakes.keep(Why::BadPort, PortName::new(name));
    Some(Port {
        name: name?,
        port: number?,
        target: target?,
        mode: mode?,
        protocol: protocol?,
        tls: PortTls { tls12, certificate, strip_token },
        health: health?,
        proxy_v2,
        trusted_proxies,
    })
}

/// What the protocol calls `MTLS` is `mtls` everywhere else.
fn named<T: Copy>(words: &[(&str, T)], name: &str) -> Option<T> {
    words.iter().find(|(word, _)| word.eq_ignore_ascii_case(name)).map(|(_, value)| *value)
}

fn trusted_proxies(listed: &[proto::TrustedProxy], place: &mut Place<'_>) -> Vec<TrustedProxy> {
    if listed.len() > MAX_TRUSTED_PROXIES {
        place.keep::<()>(Why::BadPort, Err(format!("trusted_proxies: more than {MAX_TRUSTED_PROXIES}")));
    }
    let read = |proxy: &proto::TrustedProxy| {
        let read = TrustedProxy::new(&proxy.from, proxy.headers.iter().map(String::as_str));
        place.keep(Why::BadPort, read.map_err(|problem| format!("trusted_proxies: {problem}")))
    };
    listed.iter().take(MAX_TRUSTED_PROXIES).filter_map(read).collect()
}

/// `socket` is the only one that the app has, if it runs on the node; what it would listen on over TCP counts for nothing.
fn target(target_port: u32, target_unix: &str, socket: Option<&str>) -> Result<PortTarget, String> {
    if let Some(socket) = socket {
        let is_meant = target_unix.is_empty() || target_unix == socket;
        let wrong = || format!("target_unix {target_unix:?} is not the app's socket, {socket:?}");
        return is_meant.then(|| PortTarget::Socket(socket.to_owned())).ok_or_else(wrong);
    }
    match (target_port, target_unix) {
        (0, "") => Err("neither target_port nor target_unix says where the app listens".to_owned()),
        (0, file) => {
            socket_file(file).map(PortTarget::Socket).map_err(|error| format!("target_unix {file:?}: {error}"))
        }
        (port, "") => port_number(port).map(PortTarget::Tcp).ok_or("target_port is not 1 to 65535".to_owned()),
        _ => Err("target_port and target_unix exclude each other".to_owned()),
    }
}

/// `None` with a mistake noted. Zero means the default.
fn health(message: proto::HealthCheck, plans: &mut Vec<HealthPlan>, place: &mut Place<'_>) -> Option<HealthCheck> {
    let proto::HealthCheck { http_path, grpc, interval_ms, timeout_ms, unhealthy_after } = message;
    let mut plan = HealthPlan::default();
    let fields = [("interval_ms", interval_ms), ("timeout_ms", timeout_ms), ("unhealthy_after", unhealthy_after)];
    for (key, value) in fields.into_iter().filter(|(_, value)| *value != 0) {
        place.keep(Why::BadHealthCheck, plan.set(key, &value.into()));
    }
    plans.push(plan);
    let check = HealthCheck::new((!http_path.is_empty()).then_some(http_path.as_str()), grpc);
    place.keep(Why::BadHealthCheck, check)
}
