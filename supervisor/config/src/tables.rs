//! Parsers for lists of named entries: `[[certificates]]`, `[[tokens]]` and federated trust domains.

use std::collections::BTreeSet;
use std::time::Duration;

use nova_daemon::config::{Document, Section};

use crate::{CertificateConfig, FederatedConfig, KeySource, ServiceTransport, TokenConfig, TrustConfig, value};

/// Covers the usual clock skew between a token issuer and this node.
const DEFAULT_LEEWAY: Duration = Duration::from_secs(30);
/// A larger leeway would keep expired tokens valid for too long.
const MAX_LEEWAY: Duration = Duration::from_mins(5);
/// Issuers publish a key at least this long before they sign with it.
const DEFAULT_JWKS_REFRESH_INTERVAL: Duration = Duration::from_mins(5);
/// Matches the default grace period of an expired policy bundle.
const DEFAULT_JWKS_MAX_AGE: Duration = Duration::from_hours(24);
/// Matches the default grace period of an expired policy bundle.
const DEFAULT_CRL_GRACE: Duration = Duration::from_hours(24);
/// Time that a connected client has to reconnect with a renewed certificate.
const DEFAULT_PEER_GRACE: Duration = Duration::from_mins(1);

pub(crate) fn parse_certificates(document: &Document<'_>) -> Vec<CertificateConfig> {
    let mut names = BTreeSet::new();
    let mut entries = Vec::new();
    for mut section in document.tables("certificates") {
        let name = section.required("name", value::dns_name, "set the name that ports use in `certificate`");
        let chain = section.file("chain", "set the path of the PEM certificate chain, leaf first");
        let key = section.file("key", "set the path of its PEM private key, with mode 0400 or 0600");

        if let Some(name) = name.as_ref().filter(|name| !names.insert((*name).clone())) {
            section.reject("name", format!("{name:?} is defined twice"), "rename one");
        }

        section.finish();
        if let (Some(name), Some(chain), Some(key)) = (name, chain, key) {
            entries.push(CertificateConfig { name, chain, key });
        }
    }

    entries
}

/// Parses the `[identity]` keys that are common to all sources.
pub(crate) fn parse_trust(section: &mut Section<'_>, own_domain: &str, provides_federated: bool) -> TrustConfig {
    let mut domains = BTreeSet::from([own_domain.to_owned()]);
    let mut names = BTreeSet::new();
    let mut federated = Vec::new();
    for entry in section.list("federated", value::federated) {
        if !domains.insert(entry.trust_domain.clone()) {
            let message = format!("{:?} is our own trust domain, or is listed twice", entry.trust_domain);
            section.reject("federated", message, "list each foreign trust domain once");
        }

        if !names.insert(entry.name.clone()) {
            section.reject("federated", format!("the name {:?} is used twice", entry.name), "rename one");
        }

        if entry.bundle.is_none() && !provides_federated {
            let message = format!("has no bundle for {:?}, and this identity source provides none", entry.trust_domain);
            section.reject("federated", message, "add bundle = \"partner.pem\"");
        }

        federated.push(FederatedConfig { bundle: entry.bundle.map(|bundle| section.path(bundle)), ..entry });
    }

    let crls = section.list("crls", value::path).into_iter().map(|path| section.path(path)).collect();
    let crl_grace = section.optional("crl_grace", value::duration).unwrap_or(DEFAULT_CRL_GRACE);
    let peer_grace = section.optional("peer_grace", value::duration).unwrap_or(DEFAULT_PEER_GRACE);
    let max_ttl = section.optional("max_ttl", value::duration);
    TrustConfig { max_ttl, federated, crls, crl_grace, peer_grace }
}

pub(crate) fn parse_tokens(document: &Document<'_>, dev: bool) -> Vec<TokenConfig> {
    let mut issuers = BTreeSet::new();
    let mut entries = Vec::new();
    for mut section in document.tables("tokens") {
        let issuer = section.required("issuer", value::owned_text, "set it to the exact `iss` claim of its tokens");
        let remedy = "list the `aud` values that its tokens for this node must have: [\"orders\"]";
        if !section.has("audiences") {
            section.required("audiences", value::owned_text, remedy);
        }

        let audiences = section.list("audiences", value::owned_text);
        if section.has("audiences") && audiences.is_empty() {
            section.reject("audiences", "is empty, so no token would be accepted", remedy);
        }

        let keys = parse_key_source(&mut section, dev);
        let remedy = "list the algorithms that it signs with: [\"ES256\"] or [\"RS256\"]";
        if !section.has("algorithms") {
            section.required("algorithms", value::algorithm, remedy);
        }

        let algorithms = section.list("algorithms", value::algorithm);
        let leeway = section.optional("leeway", value::duration).unwrap_or(DEFAULT_LEEWAY);
        if leeway > MAX_LEEWAY {
            section.reject("leeway", "is longer than 5 minutes", "use \"30s\", and synchronize the clocks");
        }

        let refresh = section.optional("refresh", value::duration).unwrap_or(DEFAULT_JWKS_REFRESH_INTERVAL);
        let max_age = section.optional("max_age", value::duration).unwrap_or(DEFAULT_JWKS_MAX_AGE);

        if let Some(issuer) = issuer.as_ref().filter(|issuer| !issuers.insert((*issuer).clone())) {
            let remedy = "merge its keys and audiences into one entry";
            section.reject("issuer", format!("{issuer:?} is defined twice"), remedy);
        }

        section.finish();
        if let (Some(issuer), Some(keys), false) = (issuer, keys, algorithms.is_empty()) {
            entries.push(TokenConfig { issuer, audiences, keys, algorithms, leeway, refresh, max_age });
        }
    }

    entries
}

fn parse_key_source(section: &mut Section<'_>, dev: bool) -> Option<KeySource> {
    if !section.has("jwks_url") {
        section.reject_without(&["ca", "refresh", "max_age"], "jwks_url");
        let file = section.file("jwks", "set the path of its JWKS file, or add jwks_url");
        section.ignore(&["jwks_url"]);
        return file.map(KeySource::File);
    }

    if section.has("jwks") {
        section.reject("jwks", "conflicts with jwks_url", "keep exactly one of jwks and jwks_url");
        section.ignore(&["jwks"]);
    }

    let url = section.optional("jwks_url", value::resource_url);
    let ca = section.optional_file("ca");
    if let Some(url) = &url {
        if matches!(url.transport, ServiceTransport::Plain { .. }) && !dev {
            section.reject("jwks_url", "is plaintext", "use https://host/path or unix:///run/x.sock:/path");
        }
        if ca.is_some() && !matches!(url.transport, ServiceTransport::Tls { .. }) {
            section.reject("ca", "has no effect without https://", "remove it, or use an https:// address");
        }
    }

    url.map(|url| KeySource::Url { url, ca })
}
