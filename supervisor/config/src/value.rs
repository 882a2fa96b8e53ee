//! Value parsers specific to the supervisor. The common ones are re-exported from `nova_daemon`.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
pub(crate) use nova_daemon::config::value::*;

use nova_model::WorkloadRef;
use toml::de::DeValue;

use crate::{Deployment, Mode, identity};

/// Parses a header name, or a prefix followed by `*`.
pub(crate) fn header_pattern(value: &DeValue<'_>) -> ParseResult<String> {
    let text = text(value)?;
    let name = text.strip_suffix('*').unwrap_or(text);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    if (3..=64).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(text.to_ascii_lowercase());
    }

    let remedy = "use \"x-corp-user\", or \"x-corp-*\" to match a prefix: 3 to 64 of letters, digits and '-'";
    Err(InvalidValueError::new(format!("{text:?} is not a valid header name"), remedy))
}

pub(crate) fn workload(value: &DeValue<'_>) -> ParseResult<WorkloadRef> {
    let remedy = "use TENANT/NAME of the workload that this instance serves";
    text(value)?.parse::<WorkloadRef>().map_err(|error| InvalidValueError::new(error.to_string(), remedy))
}

/// Parses an asymmetric JWT algorithm. HMAC is rejected because any verifier of such tokens could also forge them.
pub(crate) fn algorithm(value: &DeValue<'_>) -> ParseResult<jsonwebtoken::Algorithm> {
    use jsonwebtoken::{Algorithm, AlgorithmFamily};
    let remedy = "use one or more of RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA";
    let text = text(value)?;
    let parsed: Option<Algorithm> = text.parse().ok();
    let asymmetric = parsed.filter(|algorithm| algorithm.family() != AlgorithmFamily::Hmac);
    asymmetric.ok_or_else(|| InvalidValueError::new(format!("{text:?} is not a public-key algorithm"), remedy))
}

/// Parses the inline table of a federated trust domain.
pub(crate) fn federated(value: &DeValue<'_>) -> ParseResult<crate::FederatedConfig> {
    let remedy = "write {trust_domain = \"partner.example\", bundle = \"partner.pem\", name = \"partner\"}";
    let table = value.as_table().ok_or_else(|| InvalidValueError::new("is not a table", remedy))?;
    let known_keys = ["trust_domain", "bundle", "name"];
    if let Some((key, _)) = table.iter().find(|(key, _)| !known_keys.contains(&key.get_ref().as_ref())) {
        let remedy = format!("remove it; expected one of: {}", known_keys.join(", "));
        return Err(InvalidValueError::new(format!("has unknown key {:?}", key.get_ref()), remedy));
    }

    let require = |key: &str| {
        let found = table.get(key).map(toml::Spanned::get_ref);
        found.ok_or_else(|| InvalidValueError::new(format!("is missing {key}"), remedy))
    };

    let trust_domain = identity::parse_trust_domain(require("trust_domain")?)?;
    let bundle = table.get("bundle").map(|value| path(value.get_ref())).transpose()?;

    let name = match table.get("name") {
        Some(value) => text(value.get_ref())?.to_owned(),
        None => crate::FederatedConfig::default_name(&trust_domain),
    };

    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if !(1..=63).contains(&name.len()) || !name.bytes().all(is_allowed) || ["spiffe", "nova"].contains(&name.as_str()) {
        let remedy = "use 1 to 63 of a-z, 0-9 and '-'";
        return Err(InvalidValueError::new(format!("{name:?} is not a valid external CA name"), remedy));
    }

    Ok(crate::FederatedConfig { trust_domain, bundle, name })
}

/// Parses the full URL of a bundle or JWKS.
pub(crate) fn resource_url(value: &DeValue<'_>) -> ParseResult<crate::url::ServiceUrl> {
    let remedy = "use https://host/path, http://127.0.0.1:port/path or unix:///run/x.sock:/path";
    let text = text(value)?;
    crate::url::parse(text).map_err(|error| InvalidValueError::new(format_url_error(text, &error), remedy))
}

/// Parses a base URL without a path.
pub(crate) fn server_url(value: &DeValue<'_>) -> ParseResult<crate::url::ServiceUrl> {
    let remedy = "use https://host:port or unix:///run/x.sock, without a path";
    let text = text(value)?;
    crate::url::parse_server(text).map_err(|error| InvalidValueError::new(format_url_error(text, &error), remedy))
}

/// Formats a URL error. Omits a URL with user information, which may include a password.
fn format_url_error(url: &str, error: &crate::url::UrlError) -> String {
    if url.contains('@') { format!("the URL {error}") } else { format!("{url:?} {error}") }
}

pub(crate) fn mode(value: &DeValue<'_>) -> ParseResult<Mode> {
    match text(value)? {
        "dev" => Ok(Mode::Dev),
        "production" => Ok(Mode::Production),
        other => Err(InvalidValueError::new(format!("{other:?} is not a mode"), "write \"production\" or \"dev\"")),
    }
}

pub(crate) fn deployment(value: &DeValue<'_>) -> ParseResult<Deployment> {
    match text(value)? {
        "platform" => Ok(Deployment::Platform),
        "kubernetes" => Ok(Deployment::Kubernetes),
        "local" => Ok(Deployment::Local),
        other => {
            let remedy = "write \"platform\", \"kubernetes\" or \"local\"";
            Err(InvalidValueError::new(format!("{other:?} is not a deployment"), remedy))
        }
    }
}

/// Parses one network, or one per IP family.
pub(crate) fn subnets(value: &DeValue<'_>) -> ParseResult<Vec<IpNet>> {
    let nets = match value.as_array() {
        Some(items) => items.iter().map(|item| subnet(item.get_ref())).collect::<ParseResult<Vec<_>>>()?,
        None => vec![subnet(value)?],
    };

    let remedy = "write \"10.64.3.0/24\" or [\"10.64.3.0/24\", \"fd00:64::/64\"]";
    match nets.as_slice() {
        [_] | [IpNet::V4(_), IpNet::V6(_)] | [IpNet::V6(_), IpNet::V4(_)] => Ok(nets),
        _ => Err(InvalidValueError::new("must be one network, or one of each family", remedy)),
    }
}

/// Parses the subnet of loopback routes.
pub(crate) fn nominal_subnet(value: &DeValue<'_>) -> ParseResult<Ipv4Net> {
    match subnet(value)? {
        IpNet::V4(net)
            if nova_model::LoopbackMap::PREFIX_LENGTHS.contains(&net.prefix_len()) && net.network().is_private() =>
        {
            Ok(net)
        }
        other => {
            Err(InvalidValueError::new(format!("{other} is not a private IPv4 /16 to /24"), "write \"10.77.0.0/24\""))
        }
    }
}

/// Parses a /96 NAT64 prefix (RFC 6052).
pub(crate) fn nat64(value: &DeValue<'_>) -> ParseResult<Ipv6Net> {
    let remedy = "use a prefix such as \"64:ff9b:1:2::/96\"";
    match subnet(value)? {
        IpNet::V6(prefix) if prefix.prefix_len() == 96 => Ok(prefix),
        other => Err(InvalidValueError::new(format!("{other} is not an IPv6 prefix of 96 bits"), remedy)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_one_subnet_per_family() {
        let toml_value = |text: &'static str| DeValue::parse(text).unwrap().into_inner();
        for bad in ["[]", "[\"10.0.0.0/8\", \"10.1.0.0/16\"]", "[\"10.0.0.0/8\", \"fd00::/8\", \"fe00::/8\"]", "7"] {
            assert!(subnets(&toml_value(bad)).is_err(), "{bad}");
        }
        assert_eq!(subnets(&toml_value("[\"fd00::/64\", \"10.0.0.0/8\"]")).map(|nets| nets.len()).ok(), Some(2));
    }
}
