//! Parses the grants that a user writes, and rejects those that cannot work on this host.

use std::net::{IpAddr, Ipv4Addr};

use nova_local::grant::{self, GrantError};
use nova_local::rules::{RuleError, check_grant};
use nova_local_api::{Destination, Grant};

use crate::network::{self, InterfacesError};

/// Examples for help texts and errors, one on each line.
pub const GRANT_EXAMPLES: &str = "  --allow db:5432
  --allow example.com
  --allow 'GET,POST https://api.example.com/v1/**'
  --allow 'git.corp.example:22 addresses=10.1.0.0/16'
  --allow udp://ntp.example.com:123";

/// A grant or a host that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ParseGrantError {
    #[error("{address} belongs to this machine; {}", grant::HOST_PORT_REMEDY)]
    OwnAddress { address: Ipv4Addr },
    #[error("expected a host name such as example.com or '*.example.com'")]
    NotHostName,
    #[error(transparent)]
    Syntax(#[from] GrantError),
    #[error(transparent)]
    Rule(#[from] RuleError),
    #[error(transparent)]
    Interfaces(#[from] InterfacesError),
}

/// An invalid grant, with the setting that has it and with examples.
#[derive(Debug, thiserror::Error)]
#[error("invalid {setting} {text:?}: {cause}\nExamples:\n{GRANT_EXAMPLES}")]
pub struct AllowError {
    setting: &'static str,
    text: String,
    cause: Box<ParseGrantError>,
}

/// Parses and checks a grant. The error names the `setting` and has examples.
pub fn parse_allow(setting: &'static str, text: &str) -> Result<Grant, AllowError> {
    parse_grant(text).map_err(|cause| AllowError { setting, text: text.to_owned(), cause: Box::new(cause) })
}

/// Parses and checks a grant.
fn parse_grant(text: &str) -> Result<Grant, ParseGrantError> {
    let grant = grant::parse(text)?;
    if let Destination::Range(range) = &grant.to
        && let IpAddr::V4(address) = range.addr()
        && range.prefix_len() == range.max_prefix_len()
        && network::is_own_address(address)?
    {
        return Err(ParseGrantError::OwnAddress { address });
    }

    check_grant(&grant)?;
    Ok(grant)
}

/// Parses a host whose denied calls are not reported.
pub fn parse_ignored_host(text: &str) -> Result<String, ParseGrantError> {
    match grant::parse_destination(text) {
        Ok(Destination::Host(name)) => Ok(name),
        _ => Err(ParseGrantError::NotHostName),
    }
}
