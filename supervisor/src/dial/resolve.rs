//! From the permitted name to the addresses that may be dialled.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_engine::data::EgressTarget;
use nova_model::host::Host;
use nova_proto::ids::SpiffeId;

use super::happy_eyeballs::{in_turn, shuffle};
use super::{DialFailure, Dialer};
use crate::endpoint::{Endpoint, EndpointSpec, Stage};
use crate::limits::names::Found;
use crate::net::dns::{Families, LookupError};
use crate::net::outbound;
use crate::net::ssrf_guard::{Forbidden, Purpose};
use crate::reason::Reason;

/// Most addresses of one name that are tried. All of its addresses are checked.
const MOST_TRIED: usize = 8;
/// Most labels and bytes that a name may add to the domain of a wildcard rule: names can carry data out.
const MOST_LABELS: usize = 3;
const MOST_BYTES: usize = 100;
/// How long a name that a parent proxy was told counts as known.
const TOLD: Duration = Duration::from_mins(1);

/// The addresses of a workload, by family.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sources {
    v4: Option<IpAddr>,
    v6: Option<IpAddr>,
}

impl Sources {
    pub(super) fn of(spec: &EndpointSpec) -> Self {
        let one = |v6: bool| spec.ips().find(|ip| ip.is_ipv6() == v6);
        Self { v4: one(false), v6: one(true) }
    }

    /// The address that a dial to `address` comes from.
    pub(super) fn towards(self, address: IpAddr) -> Option<IpAddr> {
        if address.is_ipv4() { self.v4 } else { self.v6 }
    }

    fn families(self) -> Families {
        Families { v4: self.v4.is_some(), v6: self.v6.is_some() }
    }
}

impl Dialer {
    /// Resolves once and checks every answer. One forbidden address among them refuses the whole name: an answer that
    /// mixes public and private addresses is an attack or a mistake, and a retry must not choose the other half.
    /// `canonical` gets the name that the addresses belong to, also when they are refused.
    pub(super) async fn addresses(
        &self,
        host: &str,
        port: u16,
        target: &EgressTarget,
        caller: &Endpoint,
        sources: Sources,
        canonical: &mut Option<Arc<str>>,
    ) -> Result<Vec<SocketAddr>, DialFailure> {
        let found = match (host.trim_matches(['[', ']']).parse(), target) {
            (Ok(literal), _) => at([literal]),
            // Aliases are names of the policy; DNS knows the full name.
            (Err(_), EgressTarget::Workload { host: full, spiffe_id, .. }) => {
                match self.of_this_node(full, spiffe_id) {
                    Some(found) => found,
                    None => self.lookup(full, caller, sources).await?,
                }
            }
            (Err(_), _) => {
                check_name(host, target)?;
                self.lookup(host, caller, sources).await?
            }
        };
        *canonical = found.canonical;
        // A mapped address means the IPv4 address in it, also when our own address is chosen.
        let addresses: Vec<IpAddr> = found.addresses.iter().map(IpAddr::to_canonical).collect();
        for address in &addresses {
            self.may_dial(*address, target).map_err(|why| DialFailure::forbidden(why, *address, port))?;
        }
        let mut usable = in_turn(&addresses);
        usable.retain(|address| sources.towards(*address).is_some());
        usable.truncate(MOST_TRIED);
        if usable.is_empty() {
            return Err(DialFailure::because(Reason::ResolveFailed, LookupError::NoAddress.as_str()));
        }
        if !matches!(target, EgressTarget::Workload { .. }) {
            // Only what is dialled: each address is a question to the kernel, and a name may have thousands.
            for address in &usable {
                self.must_be_elsewhere(*address).map_err(|why| DialFailure::forbidden(why, *address, port))?;
            }
        }
        Ok(usable.into_iter().map(|address| SocketAddr::new(address, port)).collect())
    }

    /// Whether a parent proxy may be told `host`. The proxy asks its own DNS server for it, and a name carries as much
    /// out there as here, so the same bounds hold.
    pub(super) async fn may_tell(
        parent: &str,
        host: &str,
        target: &EgressTarget,
        caller: &Endpoint,
    ) -> Result<(), DialFailure> {
        check_name(host, target)?;
        // The space keeps this entry apart from names that are looked up here.
        let told = format!("{parent} {host}");
        if caller.names.known(&told).is_none() {
            let turn = caller.ask_for_a_name().ok_or(DialFailure::new(Reason::LimitNames))?;
            tokio::time::sleep(turn).await;
            caller.names.keep(&told, &at([]), TOLD);
        }
        Ok(())
    }

    /// Where a workload is on this node. Only without DNS, which also knows the pods of other nodes. What this instance does not serve, as
    /// while it starts or ends, another one may: it comes last.
    fn of_this_node(&self, name: &str, workload: &SpiffeId) -> Option<Found> {
        if self.resolver.has_servers() || self.resolver.fixed(name).is_some() {
            return None;
        }
        let endpoints = self.endpoints.load();
        let mut found: Vec<_> =
            endpoints.iter().filter(|endpoint| endpoint.spec().workload.spiffe_id == *workload).collect();
        shuffle(&mut found);
        found.sort_by_key(|endpoint| endpoint.stage() != Stage::Serving);
        let addresses: Vec<IpAddr> =
            found.into_iter().flat_map(|endpoint| endpoint.spec().ips().collect::<Vec<_>>()).collect();
        (!addresses.is_empty()).then(|| at(addresses))
    }

    /// What the configuration says, in its order, or what DNS does, in another order each time: an answer is used for many dials, and
    /// they are to reach all replicas.
    async fn lookup(&self, name: &str, caller: &Endpoint, sources: Sources) -> Result<Found, DialFailure> {
        if let Some(fixed) = self.resolver.fixed(name) {
            return Ok(at(fixed));
        }
        let found = self.ask(name, caller, sources).await?;
        let mut addresses = found.addresses.to_vec();
        shuffle(&mut addresses);
        Ok(Found { addresses: addresses.into(), ..found })
    }

    /// What the endpoint knows, or what a server answers.
    async fn ask(&self, name: &str, caller: &Endpoint, sources: Sources) -> Result<Found, DialFailure> {
        if let Some(known) = caller.names.known(name) {
            return Ok(known);
        }
        let since = Instant::now();
        let turn = caller.ask_for_a_name().ok_or(DialFailure::new(Reason::LimitNames))?;
        if !turn.is_zero() {
            tokio::select! {
                found = caller.names.heard(name, since) => {
                    caller.give_back_question();
                    return Ok(found);
                }
                () = tokio::time::sleep(turn) => {}
            }
        }
        let answer = self.resolver.ask(name, sources.families()).await;
        let answer = answer.map_err(|error| DialFailure::because(Reason::ResolveFailed, error.as_str()))?;
        let canonical = answer.canonical.filter(|canonical| !canonical.eq_ignore_ascii_case(name)).map(Arc::from);
        let found = Found { addresses: answer.addresses.into(), canonical };
        caller.names.keep(name, &found, answer.ttl);
        Ok(found)
    }

    fn may_dial(&self, address: IpAddr, target: &EgressTarget) -> Result<(), Forbidden> {
        let own = self.endpoints.load().by_ip(address).map(|endpoint| endpoint.spec().workload.spiffe_id.clone());
        match (target, own) {
            // Own listeners are reached only by naming their workload, at that workload's address.
            (EgressTarget::Workload { spiffe_id, .. }, Some(owner)) if owner == *spiffe_id => Ok(()),
            (_, Some(_)) => Err(Forbidden::OwnListener),
            // A workload may be served by another instance of this machine.
            (EgressTarget::Workload { .. }, None) => self.guard.check(address, Purpose::Workload),
            (EgressTarget::Cidr { .. }, None) => self.guard.check(address, Purpose::Literal),
            (EgressTarget::External { addresses, .. }, None) => {
                let listed = addresses.iter().any(|net| net.contains(&address));
                self.guard.check(address, if listed { Purpose::Literal } else { Purpose::External })
            }
        }
    }

    /// Whether a ping may go to `address`: the same checks as for a call to an address that a rule names.
    pub(super) fn may_ping(&self, address: IpAddr) -> Result<(), Forbidden> {
        if self.endpoints.load().by_ip(address).is_some() {
            return Err(Forbidden::OwnListener);
        }
        self.guard.check(address, Purpose::Literal)?;
        self.must_be_elsewhere(address)
    }

    /// Refuses this machine's own addresses, for what no rule calls a workload's: a guest would reach what listens here for others.
    fn must_be_elsewhere(&self, address: IpAddr) -> Result<(), Forbidden> {
        if self.guard.is_lab(address) {
            return Ok(());
        }
        // If that cannot be found out, the address counts as our own.
        if outbound::is_local(address).unwrap_or(true) { Err(Forbidden::OwnAddress) } else { Ok(()) }
    }
}

/// Addresses that no server was asked about.
fn at(addresses: impl Into<Arc<[IpAddr]>>) -> Found {
    Found { addresses: addresses.into(), canonical: None }
}

/// Refuses names that mean the machine or a metadata service, and names that add too much to a wildcard.
fn check_name(host: &str, target: &EgressTarget) -> Result<(), DialFailure> {
    let refused = |detail| Err(DialFailure::because(Reason::NameForbidden, detail));
    if Host::parse(host).is_ok_and(|host| host.is_special_name()) {
        return refused("special_name");
    }
    let EgressTarget::External { host: granted, .. } = target else { return Ok(()) };
    let Some(added) = granted.strip_prefix('*').and_then(|suffix| host.strip_suffix(suffix)) else { return Ok(()) };
    if added.split('.').count() > MOST_LABELS {
        return refused("name_labels");
    }
    if added.len() > MOST_BYTES {
        return refused("name_length");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use nova_engine::data::UpstreamTls;

    use super::*;

    fn under(granted: &str, host: &str) -> Option<&'static str> {
        let target = EgressTarget::External {
            host: granted.to_owned(),
            port: 443,
            tls: UpstreamTls::Passthrough,
            ca: None,
            addresses: Vec::new(),
            intercept: false,
            sni_optional: false,
            grpc: false,
            via: None,
        };
        check_name(host, &target).err().map(|failure| failure.detail)
    }

    #[test]
    fn a_name_adds_at_most_three_labels_and_a_hundred_bytes_to_a_wildcard() {
        let label = "x".repeat(50);
        assert_eq!(under("*.example.com", "a.b.c.example.com"), None);
        assert_eq!(under("*.example.com", "a.b.c.d.example.com"), Some("name_labels"));
        assert_eq!(under("*.example.com", &format!("{label}.{}.example.com", &label[1..])), None);
        assert_eq!(under("*.example.com", &format!("{label}.{label}.example.com")), Some("name_length"));
        assert_eq!(
            under("a.b.c.d.e.example.com", "a.b.c.d.e.example.com"),
            None,
            "what a rule spells out is its author's"
        );
    }

    #[test]
    fn special_names_are_refused_whatever_a_bundle_says() {
        for name in ["localhost", "a.localhost", "metadata.google.internal", "instance-data"] {
            assert_eq!(under(name, name), Some("special_name"));
        }
        assert_eq!(under("*.internal", "metadata.google.internal"), Some("special_name"));
    }
}
