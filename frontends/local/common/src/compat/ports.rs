//! Parsers of ports, in Docker's syntax.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;

use nova_local_api::{ExposedPort, PublishedPort};
use nova_model::MAX_PORTS;

use super::reasons::{SettingError, invalid};

/// Returns whether published or exposed ports are for UDP. Callers skip those with a warning.
pub fn is_udp(text: &str) -> bool {
    text.split_once('/').is_some_and(|(_, protocol)| protocol.eq_ignore_ascii_case("udp"))
}

/// Parses `[[IP:]HOST_PORTS:]PORTS[/tcp]`. An absent host port is 0, and the node chooses it.
pub fn parse_published(text: &str) -> Result<Vec<PublishedPort>, SettingError> {
    let (text, _) = split_protocol(text, &["tcp"])?;
    let mut fields = text.rsplitn(3, ':');
    let targets = parse_targets(fields.next().unwrap_or_default())?;
    let host = fields.next().unwrap_or_default();
    let ip = match fields.next() {
        None | Some("") => IpAddr::V4(Ipv4Addr::LOCALHOST),
        Some(ip) => parse_host_ip(ip)?,
    };

    let first = parse_host_port(host)?;
    if first != 0 && targets.len() > 1 && parse_range(host)?.len() != targets.len() {
        return Err(invalid("the two port ranges must have the same length"));
    }

    let mut ports = Vec::new();
    for target in targets.clone() {
        let port = if first == 0 { 0 } else { first + (target - targets.start()) };
        ports.push(PublishedPort { listen: SocketAddr::new(ip, port), target });
    }
    Ok(ports)
}

/// Parses `PORT[-PORT][/tcp|/http|/grpc]`.
pub fn parse_exposed(text: &str) -> Result<Vec<ExposedPort>, SettingError> {
    let (ports, protocol) = split_protocol(text, &["tcp", "http", "grpc"])?;
    Ok(parse_targets(ports)?.map(|port| ExposedPort { port, protocol: protocol.clone() }).collect())
}

/// Parses a number from 1 to 65535.
fn parse_port(text: &str) -> Result<u16, SettingError> {
    match text.parse() {
        Ok(0) | Err(_) => Err(invalid(format!("{text:?} is not a port from 1 to 65535"))),
        Ok(port) => Ok(port),
    }
}

/// Parses the host's side of a published port. If it is empty or 0, the node chooses one. A range gives its first.
fn parse_host_port(text: &str) -> Result<u16, SettingError> {
    if matches!(text, "" | "0") { Ok(0) } else { Ok(*parse_range(text)?.start()) }
}

/// Parses an IP address, which may be in brackets.
pub(super) fn parse_host_ip(text: &str) -> Result<IpAddr, SettingError> {
    text.trim_matches(['[', ']']).parse().map_err(|_| invalid(format!("{text:?} is not an IP address")))
}

/// Parses a port of an image's configuration, in which builders have expanded the ranges.
pub(super) fn parse_declared(text: &str) -> Option<ExposedPort> {
    if text.contains('-') { None } else { parse_exposed(text).ok()?.pop() }
}

fn split_protocol<'a>(text: &'a str, known: &[&str]) -> Result<(&'a str, String), SettingError> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    match protocol.to_ascii_lowercase() {
        protocol if known.contains(&protocol.as_str()) => Ok((ports, protocol)),
        _ => Err(invalid(format!("the protocol must be {}", known.join(" or ")))),
    }
}

fn parse_targets(text: &str) -> Result<RangeInclusive<u16>, SettingError> {
    let range = parse_range(text)?;
    if range.len() > MAX_PORTS {
        return Err(invalid(format!("a workload has at most {MAX_PORTS} ports; use a smaller range")));
    }
    Ok(range)
}

fn parse_range(text: &str) -> Result<RangeInclusive<u16>, SettingError> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = parse_port(first)?..=parse_port(last)?;
    if range.is_empty() {
        Err(invalid(format!("the range {text:?} must start with its lowest port")))
    } else {
        Ok(range)
    }
}
