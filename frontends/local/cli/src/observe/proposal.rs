//! Derives the narrowest grant from a denied call. The guest chose the call, so its strings must stay literal.

use std::net::IpAddr;

use anyhow::{Context, bail, ensure};
use nova_audit::{DetailCode, Direction, Reason};
use nova_daemon::audit::LogReader;
use nova_engine::input::Input;
use nova_engine::method_guard::INVALID_OVERRIDE;
use nova_engine::path::Ambiguity;
use nova_engine::path::pattern::PathPattern;
use nova_local::rules::plan::with_ports;
use nova_local::{grant, names, pod, rules};
use nova_local_api::{Destination, Grant, GrantOption, HTTPS_PORT, Scheme, Workload};
use nova_local_client::Preset;
use nova_local_client::network::{self, KnownProxies};
use nova_proto::container::HOST_ALIAS;

use super::event::Event;
use super::mcp;
use crate::output::escape;

/// The range into which some VPN clients resolve every name.
const FAKE_IP_RANGE: &str = "198.18.0.0/15";
const HIDDEN_ADDRESS_WARNING: &str =
    "a proxy or VPN resolves names, so one that you grant may lead into your intranet or to this machine";

/// The user's own choice of requests, from `--only`.
pub(super) struct Restriction<'a> {
    pub(super) requests: &'a str,
    pub(super) is_plain_http: bool,
}

pub(super) struct Proposal {
    pub(super) grant: Grant,
    /// A preset that takes the place of `grant`.
    pub(super) preset: Option<Preset>,
    pub(super) warnings: Vec<String>,
}

impl Proposal {
    /// Resolves the name that `caller` dialed, and says why its networks did not allow the call.
    pub(super) fn resolve(&mut self, caller: &Workload, all: &[Workload]) {
        self.grant = names::prefer_workload(&self.grant, caller, all);

        let callee = all.iter().find(|callee| names::is_grant_to(&self.grant, callee));
        if let Some(callee) = callee
            && !caller.networks.is_empty()
        {
            self.warnings.push(explain_networks(caller, callee, self.grant.port));
        }
    }

    /// Returns the grants to add.
    pub(super) fn grants(&self) -> &[Grant] {
        self.preset.as_ref().map_or(std::slice::from_ref(&self.grant), |preset| &preset.grants)
    }

    /// Returns the shell-quoted flag of `nova run`.
    pub(super) fn flag(&self) -> String {
        match &self.preset {
            Some(preset) => format!("--preset {}", preset.name),
            None => rules::flag(&self.grant),
        }
    }

    /// Returns one line for each warning.
    pub(super) fn describe_warnings(&self) -> String {
        self.warnings.iter().flat_map(|warning| ["Warning: ", warning, ".\n"]).collect()
    }

    /// Adapts the proposal to the local node. `owner` is the caller, unless it has been removed.
    ///
    /// # Errors
    /// Fails if the destination may be a proxy.
    pub(super) fn localize(
        &mut self,
        event: &Event,
        owner: Option<&Workload>,
        proxies: &KnownProxies,
    ) -> anyhow::Result<()> {
        ensure!(
            !proxies.may_include(&self.grant),
            "this looks like your proxy, through which the app could reach any host; remove the app's proxy settings, \
             since nova itself sends granted calls through your HTTPS_PROXY"
        );

        if self.grant.to.is_host_alias() {
            self.warnings.push("this is a port of your machine; grant it only if you know what runs there".to_owned());
        }

        self.prefer_inspection(event);
        if self.grant.path.is_none() && event.reason() == Some(Reason::NoGrant) {
            self.prefer_preset(owner)?;
        }

        let is_new_name = matches!(self.grant.to, Destination::Host(_)) && event.reason() == Some(Reason::NoGrant);
        if proxies.is_in_use && is_new_name && self.preset.is_none() && !self.grant.to.is_host_alias() {
            self.warnings.push(HIDDEN_ADDRESS_WARNING.to_owned());
        }
        if let Some(owner) = owner {
            self.repeat_addresses(owner);
            self.warn_about_existing_access(owner);
        }
        Ok(())
    }

    /// Proposes the grant that allowed the call again, if it names the host and lacked only the address. Otherwise
    /// each of its paths would need a new grant, which would also lose its filters.
    pub(super) fn repeat_matched_grant(&mut self, event: &Event, owner: &Workload) {
        if self.grant.addresses.is_empty() {
            return;
        }

        let mut parts = rules::external_grant(owner, &event.network().rule).into_iter().flat_map(with_ports);
        if let Some(matched) = parts.find(|grant| grant.to == self.grant.to && grant.covers(&self.grant)) {
            self.grant = Grant { addresses: self.grant.addresses.clone(), ..matched };
        }
    }

    /// Adds the addresses that the host may have under other grants, since a grant gets only its own.
    fn repeat_addresses(&mut self, owner: &Workload) {
        for other in owner.grants.iter().flat_map(with_ports) {
            if other.covers(&self.grant) {
                self.grant.addresses.extend(other.addresses);
            }
        }
    }

    fn warn_about_existing_access(&mut self, owner: &Workload) {
        let to = &self.grant.to;
        for secret in owner.secrets.iter().filter(|secret| secret.is_for(to)) {
            self.warnings.push(format!("the new requests to {to} can use your secret {}", secret.variable));
        }

        if self.preset.is_none() && !self.grant.is_mcp() && !matches!(to, Destination::Workload(_)) {
            for limit in owner.grants.iter().filter(|grant| grant.is_mcp()) {
                self.warnings.push(format!("another name, address or port of {} would allow all its tools", limit.to));
            }
        }
        self.warnings.dedup();
    }

    /// A preset allows fewer requests than a grant for the whole host, and includes the hosts that it redirects to.
    fn prefer_preset(&mut self, owner: Option<&Workload>) -> anyhow::Result<()> {
        let Some(preset) = Preset::covering(&self.grant)? else { return Ok(()) };
        if owner.is_some_and(|owner| preset.adds_secret_to(owner)) {
            let name = &preset.name;
            self.warnings.push(format!("`nova run --preset {name}` is narrower, and keeps the key from the app"));
            return Ok(());
        }

        if preset.name == "go" {
            self.warnings.push("the Go module proxy contacts any server that a module path names".to_owned());
        }
        self.preset = Some(preset);
        Ok(())
    }

    /// Turns a grant for connections to an HTTPS port into one for their requests. These are then logged, and cannot
    /// name another site behind the same CDN.
    fn prefer_inspection(&mut self, event: &Event) {
        let grant = &mut self.grant;
        let is_https = matches!(grant.to, Destination::Host(_)) && grant.port == Some(HTTPS_PORT);
        if is_https && grant.scheme == Scheme::Tcp && event.reason() == Some(Reason::NoGrant) {
            grant.scheme = Scheme::Https;
            grant.options.insert(GrantOption::Inspect);
        }
    }
}

/// Says why the networks of `caller` did not allow a call.
fn explain_networks(caller: &Workload, callee: &Workload, port: Option<u16>) -> String {
    let from = caller.short_name();
    let to = callee.short_name();

    match port {
        _ if !caller.shares_network(callee) => format!("{from} and {to} share no network"),
        Some(port) if !callee.offers(port) => {
            format!("{to} does not expose port {port}; this opens it on its networks, as --expose would")
        }
        _ => format!("{from} shares a network with {to}, but is limited to its grants"),
    }
}

/// Returns the grant that makes the call work.
///
/// # Errors
/// Explains why no grant would help, or why none is proposed.
pub(super) fn propose(
    event: &Event,
    input: &Input,
    logs: &[LogReader],
    only: Option<&Restriction<'_>>,
) -> anyhow::Result<Proposal> {
    ensure!(input.direction() == Direction::Egress, "a grant belongs to the caller; see the caller's own denial");
    ensure!(
        !input.is_lookup(),
        "a lookup needs no grant of its own; it works once a connection to the host is granted"
    );

    let host = input.host().context("the call has no destination")?;
    let to = grant::destination_of(host)?;
    let mut grant = Grant::new(scheme(event, input, &to), to, input.dest_port());

    let mut warnings = Vec::new();
    if let Destination::Range(range) = &grant.to {
        ensure!(range.addr().is_ipv4(), "IPv6 addresses are not proposed; grant the host's name instead");
        warnings.extend(check_address(range.addr())?);
    }

    if let Some(other) = event.newest_for_host(logs, is_off_limits)? {
        let address = escape(&other.network().dest_addr);
        bail!("{} has led to {address}, a local or reserved address that is never granted", grant.to);
    }

    match (event.reason(), event.detail(), event.network().dest_ip()) {
        _ if lacks_grant(event) => {}
        (Some(Reason::CredentialNotGranted), Some(DetailCode::PlaceholderRule), _) => {}
        (
            Some(Reason::NameForbidden),
            Some(DetailCode::NameLabels | DetailCode::NameLength | DetailCode::LoopbackName),
            _,
        ) => {}
        (Some(Reason::NameForbidden), Some(DetailCode::ProxyAnyHost), _) => {
            warnings.push(HIDDEN_ADDRESS_WARNING.to_owned())
        }
        (Some(Reason::AddressForbidden), Some(DetailCode::FakeIp), _) => {
            warnings.push(HIDDEN_ADDRESS_WARNING.to_owned());
            grant.addresses.insert(FAKE_IP_RANGE.parse()?);
        }
        (Some(Reason::SniMismatch), Some(DetailCode::NoName), _) => {
            grant.options.insert(GrantOption::SniOptional);
        }
        (Some(Reason::AddressForbidden), Some(DetailCode::Private), Some(address)) => {
            warnings.extend(check_address(address)?);
            grant.addresses.insert(address.into());
        }
        _ => bail!("the call did not fail for lack of a grant"),
    }

    select_requests(&mut grant, input, only)?;

    // The record stores the grant as text, which must mean the same when it is read back.
    let read_back = grant::parse(&grant.to_string())?;
    ensure!(read_back == grant, "the call cannot be written as an exact grant");

    rules::check_grant(&grant)?;
    if grant.scheme == Scheme::Udp && grant.port == Some(53) {
        warnings.push("direct DNS lets the workload send data to any domain".to_owned());
    }

    Ok(Proposal { grant, preset: None, warnings })
}

/// Returns whether the call led to an address that is never granted.
fn is_off_limits(event: &Event) -> bool {
    match (event.reason(), event.detail()) {
        (Some(Reason::AddressForbidden), Some(DetailCode::FakeIp)) => false,
        (Some(Reason::AddressForbidden), Some(DetailCode::Private)) => {
            event.network().dest_ip().is_none_or(|it| check_address(it).is_err())
        }
        // Only the published ports of this name are off limits.
        (Some(Reason::AddressForbidden), _) => event.network().dest_host != HOST_ALIAS,
        _ => false,
    }
}

/// Returns whether the call failed because no rule matched it, or would have without audit mode.
pub(super) fn lacks_grant(event: &Event) -> bool {
    if event.needed_audit_mode() && !event.is_denial() {
        return true;
    }

    let is_ambiguous_path =
        matches!(event.reason(), Some(Reason::EscapedSlash | Reason::EscapedPercent | Reason::EmptySegment));
    // After `callee_denied`, the grant may have been removed during the call. If it still exists, there is nothing to add.
    is_ambiguous_path
        || matches!(
            event.reason(),
            Some(
                Reason::NoGrant
                    | Reason::L7Mismatch
                    | Reason::McpMismatch
                    | Reason::NeedsOpaqueGrant
                    | Reason::CalleeDenied
            )
        )
}

/// Limits `grant` to the user's choice of requests, or else to the one in `input`.
pub(super) fn select_requests(grant: &mut Grant, input: &Input, only: Option<&Restriction<'_>>) -> anyhow::Result<()> {
    mcp::copy_message(grant, input)?;
    match only {
        Some(only) => restrict(grant, input, only),
        None => copy_request(grant, input),
    }
}

fn scheme(event: &Event, input: &Input, to: &Destination) -> Scheme {
    let is_host = matches!(to, Destination::Host(_));
    match (input.method(), input.dest_port()) {
        _ if input.icmp().is_some() => Scheme::Icmp,
        _ if input.is_udp() => Scheme::Udp,
        (Some(_), port) if is_host && (event.network().intercepted || port == Some(443)) => Scheme::Https,
        (Some(_), _) => Scheme::Http,
        (None, Some(80)) if is_host && event.reason() == Some(Reason::NoGrant) => Scheme::Http,
        (None, _) => Scheme::Tcp,
    }
}

/// Limits `grant` to exactly the method and path of a request.
fn copy_request(grant: &mut Grant, input: &Input) -> anyhow::Result<()> {
    let Some(method) = input.method() else { return Ok(()) };
    let Some(path) = input.path() else { return Ok(()) };

    let is_literal = method.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'-');
    ensure!(is_literal, "the method cannot be written as an exact grant");

    ensure!(
        input.method_override() != Some(INVALID_OVERRIDE),
        "its method override is invalid, so it needs a grant for all methods"
    );
    if let Some(other) = input.method_override()
        && other != method
    {
        let other = escape(other);
        bail!(
            "the request overrides its method with {other}; to grant both, use nova allow --only '{method},{other} /PATH'"
        );
    }

    grant.methods.insert(method.to_owned());
    let is_exact = path.starts_with('/') && PathPattern::parse(path) == Ok(PathPattern::Exact(path.to_owned()));
    ensure!(is_exact, "no rule can match exactly this path; choose a pattern with nova allow --only 'METHOD /PATH'");

    grant.path = Some(path.to_owned());
    copy_options(grant, input);
    Ok(())
}

fn restrict(grant: &mut Grant, input: &Input, only: &Restriction<'_>) -> anyhow::Result<()> {
    ensure!(!matches!(grant.scheme, Scheme::Udp | Scheme::Icmp), "--only applies only to HTTP");

    let words: Vec<&str> = only.requests.split_whitespace().collect();
    let (methods, path) = match words.as_slice() {
        [methods, path] if path.starts_with('/') => (methods, path),
        _ => bail!("invalid --only: expected methods and a path, such as 'GET,POST /v1/**'"),
    };

    if grant.scheme == Scheme::Tcp {
        let is_https = matches!(grant.to, Destination::Host(_)) && !only.is_plain_http;
        grant.scheme = if is_https { Scheme::Https } else { Scheme::Http };
    }

    grant.methods = methods.split(',').map(str::to_ascii_uppercase).collect();
    grant.path = Some((*path).to_owned());
    if Ambiguity::EscapedSlash.is_in(path) {
        grant.options.insert(GrantOption::EncodedSlash);
    }

    copy_options(grant, input);
    Ok(())
}

fn copy_options(grant: &mut Grant, input: &Input) {
    grant.options.extend(Ambiguity::all_in(input.path().unwrap_or_default()).map(grant::option_for));
    if input.upgrade().is_some() {
        grant.options.insert(GrantOption::Websocket);
    }
}

/// Refuses addresses of this machine and its workloads, and special ones. Returns a warning for a private address.
/// The rule compiler rejects the metadata services that are not link-local.
fn check_address(address: IpAddr) -> anyhow::Result<Option<String>> {
    let warning = format!("{address} is on a private network; grant it only if you know what runs there");
    let v4 = match address {
        IpAddr::V4(v4) => v4,
        // The supervisor reports a global address as private only if it is another host on an attached network.
        IpAddr::V6(v6) if matches!(v6.segments(), [0x2001 | 0x2003..=0x3fff, ..]) => return Ok(Some(warning)),
        IpAddr::V6(v6) => bail!("{v6} is not proposed; grant it yourself with addresses="),
    };

    let is_reserved = matches!(v4.octets(), [0 | 224.., ..] | [192, 0, 0, _] | [192, 88, 99, _] | [198, 18 | 19, ..]);
    ensure!(
        !(v4.is_loopback() || v4.is_link_local() || v4.is_documentation() || is_reserved),
        "{v4} is a loopback, link-local or reserved address, which is never granted"
    );
    ensure!(!pod::SUBNET.contains(&v4), "{v4} belongs to a workload, and is never granted; call it by name");
    ensure!(!network::is_own_address(v4)?, "{v4} is this machine's, and is never granted; {}", grant::HOST_PORT_REMEDY);

    let is_private = v4.is_private() || matches!(v4.octets(), [100, 64..=127, ..]);
    if !is_private {
        return Ok(None);
    }

    Ok(Some(warning))
}
