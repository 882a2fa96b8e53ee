//! Rule validation that does not depend on the set of workloads.

use std::collections::BTreeSet;

use ipnet::IpNet;
use nova_daemon::report::DiagnosticCode;
use nova_engine::condition;
use nova_engine::condition::DestinationKind;
use nova_engine::data::{CredentialEntry, CredentialForm, UpstreamTls};
use nova_model::yaml::{Position, Reader};

use super::{Destination, ExternalCa, HostPattern, PortPattern, Rule, RuleSet, Source, UriPattern};

/// Ranges that no rule may open, because they reach the node itself, a cloud metadata service or many hosts at once.
const FORBIDDEN_RANGES: [(&str, &str); 20] = [
    ("0.0.0.0/8", "unspecified"),
    ("169.254.0.0/16", "link-local and metadata"),
    ("224.0.0.0/4", "multicast"),
    ("240.0.0.0/4", "reserved"),
    ("168.63.129.16/32", "metadata"),
    ("100.100.100.200/32", "metadata"),
    ("192.0.0.192/32", "metadata"),
    ("::/128", "unspecified"),
    ("fe80::/10", "link-local"),
    ("fec0::/10", "site-local"),
    ("fd00:ec2::254/128", "metadata"),
    ("fd00:ec2::23/128", "metadata"),
    ("fd20:ce::254/128", "metadata"),
    ("fd00:42::42/128", "metadata"),
    ("fd00:c1::a9fe:a9fe/128", "metadata"),
    ("fd00:a9fe:a9fe::1/128", "metadata"),
    ("ff00::/8", "multicast"),
    ("::ffff:0.0.0.0/96", "IPv4-mapped"),
    ("64:ff9b:1::/48", "local NAT64, which embeds an IPv4 address"),
    ("2001::/32", "Teredo, which embeds an IPv4 address"),
];
/// IPv6 ranges that embed an IPv4 address and route to it, each with the bit offset of that address.
const IPV4_EMBEDDING_RANGES: [(&str, u8); 3] = [("::/96", 96), ("64:ff9b::/96", 96), ("2002::/16", 16)];
const LOOPBACK: [&str; 2] = ["127.0.0.0/8", "::1/128"];

/// Reports the errors in `rule` that do not depend on other objects.
pub(super) fn rule(reader: &mut Reader<'_>, rule: &Rule, lab: bool) {
    let from_workload = matches!(rule.from, Source::Workload(_) | Source::Labels(_));
    let to_workload = matches!(rule.to, Destination::Workload { .. } | Destination::Labels { .. });
    if !from_workload && !to_workload {
        reader.fail(rule.position, "neither side is a workload", "name a workload in `from` or `to`");
    } else {
        let to = match &rule.to {
            Destination::Icmp { .. } => DestinationKind::Icmp,
            _ if to_workload => DestinationKind::Workload,
            _ => DestinationKind::External,
        };
        let misplaced = condition::ALL.iter().filter_map(|condition| condition.validate(&rule.entry, to));
        for (message, remedy) in misplaced {
            reader.fail(rule.position, message, remedy);
        }
    }

    let has_wildcard = matches!(rule.to, Destination::External { host: HostPattern::Suffix(_), .. })
        || rule.to.workload_port() == Some(&PortPattern::Any);
    if rule.entry.mcp.is_some() && has_wildcard {
        reader.fail(rule.position, "MCP tools need an exact host and port", "name the server instead of a wildcard");
    }

    if rule.to.spiffe_id().is_some() && rule.tls != UpstreamTls::Originate {
        let message = "spiffe_id is verified only in TLS that the supervisor originates";
        reader.fail(rule.position, message, "use tls: originate or tls: intercept");
    }
    if rule.sni_optional && rule.entry.is_tcp_certificate_rule() {
        let remedy = "remove it: the app sends plaintext";
        reader.fail(rule.position, "sni does not apply to a rule with a client certificate", remedy);
    }

    match &rule.to {
        Destination::Cidr { cidr, .. } | Destination::Icmp { cidr } => check_range(reader, rule.position, cidr, lab),
        Destination::External { addresses, .. } => {
            for cidr in addresses {
                check_range(reader, rule.position, cidr, lab);
            }
        }
        _ => {}
    }
}

/// Reports the errors in a credential that do not depend on other objects.
pub(super) fn credential(reader: &mut Reader<'_>, entry: &CredentialEntry, position: Position, lab: bool) {
    let Some(endpoint) = entry.token_endpoint() else { return };
    for range in &endpoint.addresses {
        check_range(reader, position, range, lab);
    }
}

/// Reports the errors in the references of `rule` to the external CAs and credentials of `set`.
pub(super) fn references(reader: &mut Reader<'_>, rule: &Rule, set: &RuleSet) {
    if let Source::External { ca, .. } = &rule.from {
        check_ca_exists(reader, rule, ca, &set.external_cas);
    }

    if let Destination::External { ca: Some(ca), spiffe_id, .. } = &rule.to {
        check_ca_exists(reader, rule, ca, &set.external_cas);
        let is_federated = set.external_cas.iter().any(|known| known.name == *ca && known.certificates.is_empty());
        if is_federated && spiffe_id.is_none() {
            let remedy = "add spiffe_id, or name a CA with certificates: a federated trust domain authenticates only \
                          SPIFFE IDs";
            reader.fail(rule.position, format!("{ca:?} cannot authenticate a host"), remedy);
        }
    }

    for name in rule.credentials() {
        check_credential(reader, rule, name, set);
        check_token_ca(reader, rule, name, set);
    }
    if !rule.additional_credentials.is_empty() {
        check_combination(reader, rule, set);
    }
}

/// Returns whether `uri` lies outside `trust_domain`. An external CA must never authenticate our own identities.
pub(crate) fn is_foreign_uri(uri: &UriPattern, trust_domain: &str) -> bool {
    let text = match uri {
        UriPattern::Exact(id) => id.as_str(),
        UriPattern::Prefix(prefix) => prefix,
    };
    let domain = text.strip_prefix("spiffe://").and_then(|rest| rest.split('/').next());
    domain != Some(trust_domain)
}

fn check_ca_exists(reader: &mut Reader<'_>, rule: &Rule, ca: &str, cas: &[ExternalCa]) {
    if !cas.iter().any(|candidate| candidate.name == ca) {
        let message = format!("unknown external CA {ca:?}");
        reader.fail_with(DiagnosticCode::UnknownCa, rule.position, message, "add it under external_cas");
    }
}

fn check_range(reader: &mut Reader<'_>, position: Position, cidr: &IpNet, lab: bool) {
    let effective = embedded_ipv4(cidr).unwrap_or(*cidr);
    let overlaps =
        |text: &str| text.parse::<IpNet>().is_ok_and(|net| net.contains(&effective) || effective.contains(&net));
    for (net, description) in FORBIDDEN_RANGES {
        if overlaps(net) {
            let remedy = "list smaller ranges that exclude it";
            reader.fail(position, format!("destination {cidr} overlaps {net} ({description})"), remedy);
        }
    }

    for (net, _) in IPV4_EMBEDDING_RANGES.into_iter().filter(|(net, _)| effective == *cidr && overlaps(net)) {
        let message = format!("destination {cidr} contains {net}, whose addresses reach any IPv4 address");
        reader.fail(position, message, "list smaller ranges that exclude it");
    }

    if !lab && LOOPBACK.into_iter().any(overlaps) {
        let remedy = "exclude loopback (it is only allowed with --lab)";
        reader.fail(position, format!("destination {cidr} overlaps loopback"), remedy);
    }
}

/// Returns the IPv4 range embedded in an IPv6 range, if any.
fn embedded_ipv4(cidr: &IpNet) -> Option<IpNet> {
    let IpNet::V6(v6) = cidr else { return None };
    // `::` and `::1` are not IPv4-compatible addresses.
    if v6.prefix_len() >= 127 && v6.addr().to_bits() <= 1 {
        return None;
    }

    let (_, offset) =
        IPV4_EMBEDDING_RANGES.into_iter().find(|(net, _)| net.parse::<IpNet>().is_ok_and(|net| net.contains(cidr)))?;
    let bits = u32::try_from(v6.addr().to_bits() >> (96 - offset) & u128::from(u32::MAX)).ok()?;
    let length = v6.prefix_len().saturating_sub(offset).min(32);
    Some(IpNet::V4(ipnet::Ipv4Net::new(bits.into(), length).ok()?.trunc()))
}

/// Checks that the rule has at most one client certificate, and that its other credentials can share it.
fn check_combination(reader: &mut Reader<'_>, rule: &Rule, set: &RuleSet) {
    let declared = rule.credentials().filter_map(|name| set.credentials.get_key_value(name));
    let (certificates, injected): (Vec<_>, Vec<_>) = declared.partition(|(_, it)| it.form.is_client_certificate());

    if let [(first, _), (second, _), ..] = certificates[..] {
        let message = format!("{first:?} and {second:?} are both client certificates");
        reader.fail(rule.position, message, "remove one: a connection presents only one certificate");
    }
    if injected.len() > 1 {
        check_placeholders(reader, rule, &injected);
    }
}

/// Checks that a request can select among the rule's credentials, which it does by the placeholders in its head.
fn check_placeholders(reader: &mut Reader<'_>, rule: &Rule, injected: &[(&String, &CredentialEntry)]) {
    let mut seen = BTreeSet::new();
    for (name, entry) in injected {
        let placeholder = entry.form.placeholder(name);

        if !matches!(&entry.form, CredentialForm::Placeholder(points) if points.body.is_empty()) {
            let message = format!("credential {name:?} cannot share a rule with another");
            reader.fail(rule.position, message, "declare it with form: placeholder, and without body");
        } else if !seen.insert(placeholder) {
            let message = format!("two credentials have the placeholder {placeholder:?}");
            reader.fail(rule.position, message, "rename or remove one");
        }
    }
}

fn check_credential(reader: &mut Reader<'_>, rule: &Rule, name: &str, set: &RuleSet) {
    let declared = set.credentials.get(name);
    if declared.is_none() {
        let message = format!("credential {name:?} is not declared");
        reader.fail_with(DiagnosticCode::UnknownCredential, rule.position, message, "declare it under credentials");
    }

    if declared.is_some_and(|entry| entry.tenant != rule.tenant.as_str()) {
        let message = format!("credential {name:?} belongs to another tenant");
        reader.fail(rule.position, message, format!("declare a credential with another name for {}", rule.tenant));
    }

    match &rule.to {
        Destination::External { host: HostPattern::Exact(host), .. } => {
            let hosts = declared.map(|entry| entry.hosts.as_slice()).unwrap_or_default();
            if declared.is_some() && !hosts.iter().any(|candidate| candidate == host.as_str()) {
                let message = format!("credential {name:?} may not be sent to {host}, only to {}", hosts.join(", "));
                reader.fail(rule.position, message, "ask its owner to add the host, or use another credential");
            }
        }
        Destination::External { .. } => {
            let remedy = "name the exact host that may receive the credential";
            reader.fail(rule.position, "a credential cannot be used with a wildcard host", remedy);
        }
        _ => reader.fail(rule.position, "a credential can only be sent to an external host", "remove it"),
    }

    let is_injected = declared.is_some_and(|entry| !entry.form.is_client_certificate());
    if rule.entry.l4 && is_injected {
        let remedy = "add http with methods and paths";
        reader.fail(rule.position, "a credential requires an http block, because it is injected into requests", remedy);
    } else if rule.entry.l4 && rule.tls != UpstreamTls::Originate {
        let message = "a client certificate is presented only in TLS that the supervisor originates";
        reader.fail(rule.position, message, "remove tls, and let the app send plaintext");
    } else if rule.tls != UpstreamTls::Originate {
        let remedy = "use tls: originate on the server's HTTPS port, which is usually 443";
        reader.fail(rule.position, "a credential must not be sent in plaintext", remedy);
    }
}

/// Checks the CA of a credential's token endpoint. The rule depends on it as on its own CA.
fn check_token_ca(reader: &mut Reader<'_>, rule: &Rule, name: &str, set: &RuleSet) {
    let Some(ca) = set.credentials.get(name).and_then(CredentialEntry::token_ca) else { return };

    match set.external_cas.iter().find(|candidate| candidate.name == *ca) {
        None => {
            let message = format!("unknown external CA {ca:?} in the token endpoint of credential {name:?}");
            reader.fail_with(DiagnosticCode::UnknownCa, rule.position, message, "add it under external_cas");
        }
        Some(found) if found.certificates.is_empty() => {
            let message = format!("{ca:?} cannot authenticate the token endpoint of credential {name:?}");
            let remedy = "name a CA with certificates: a federated trust domain authenticates only SPIFFE IDs";
            reader.fail(rule.position, message, remedy);
        }
        Some(_) => {}
    }
}
