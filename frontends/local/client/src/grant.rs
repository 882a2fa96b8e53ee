//! Parses the grants that a user writes, and rejects those that cannot work on this host.

use std::net::IpAddr;

use anyhow::{anyhow, bail, ensure};
use nova_local::grant;
use nova_local::rules::check_grant;
use nova_local_api::{Destination, Grant};

use crate::network;

/// Examples for help texts and errors, one on each line.
pub const GRANT_EXAMPLES: &str = "  --allow db:5432
  --allow example.com
  --allow 'GET,POST https://api.example.com/v1/**'
  --allow 'git.corp.example:22 addresses=10.1.0.0/16'
  --allow udp://ntp.example.com:123";

/// Like [`parse_grant`], with an error that names the `setting` and has examples.
pub fn parse_allow(setting: &str, text: &str) -> anyhow::Result<Grant> {
    parse_grant(text).map_err(|error| anyhow!("invalid {setting} {text:?}: {error:#}\nExamples:\n{GRANT_EXAMPLES}"))
}

/// Parses and checks a grant.
pub fn parse_grant(text: &str) -> anyhow::Result<Grant> {
    let grant = grant::parse(text)?;
    if let Destination::Range(range) = &grant.to
        && let IpAddr::V4(address) = range.addr()
        && range.prefix_len() == range.max_prefix_len()
    {
        ensure!(!network::is_own_address(address)?, "{address} belongs to this machine; {}", grant::HOST_PORT_REMEDY);
    }

    check_grant(&grant)?;
    Ok(grant)
}

/// Parses a host whose denied calls are not reported.
pub fn parse_ignored_host(text: &str) -> anyhow::Result<String> {
    match grant::parse_destination(text) {
        Ok(Destination::Host(name)) => Ok(name),
        _ => bail!("expected a host name such as example.com or '*.example.com'"),
    }
}
