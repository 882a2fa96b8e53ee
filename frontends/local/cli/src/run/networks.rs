//! The flags that name a workload and connect it to others.

use std::collections::BTreeSet;

use anyhow::{anyhow, ensure};
use nova_local::compat::Refusal;
use nova_local::names;
use nova_local::rules::slug;
use nova_local_api::{Destination, Grant, NetworkMembership, Scheme, ServiceNames, WorkloadRef, WorkloadSpec};
use sha2::{Digest, Sha256};

#[derive(clap::Args)]
pub(super) struct NetworkArgs {
    /// Join a network, whose workloads may call each other, or `none`
    ///
    /// A network needs no creation, and allows no external traffic. If --allow names any workload, this one may call
    /// only those. `bridge` is the default, under which every call needs a grant. `none` rules out all grants.
    #[arg(long, alias = "net", value_name = "NAME", value_parser = parse_network)]
    network: Vec<String>,
    /// Another host name on its networks
    #[arg(long, alias = "net-alias", value_name = "NAME", value_parser = names::parse_alias)]
    network_alias: Vec<String>,
    /// Allow calls to a workload, also under an alias
    #[arg(long, value_name = "NAME[:ALIAS]", value_parser = parse_link)]
    link: Vec<Link>,
}

/// The value of `--name`.
#[derive(Clone)]
pub(super) struct ContainerName {
    /// The name in rules and audit records.
    pub(super) workload: String,
    /// Set if the user's name differs from that.
    pub(super) names: Option<ServiceNames>,
}

#[derive(Clone)]
struct Link {
    /// The callee's short name.
    target: String,
    alias: Option<String>,
}

impl NetworkArgs {
    /// Sets the networks and links of a workload that has its name and its other grants.
    pub(super) fn configure(&self, workload: &mut WorkloadSpec) -> anyhow::Result<()> {
        let aliases: BTreeSet<_> = self.network_alias.iter().cloned().collect();
        let membership = NetworkMembership { aliases, is_inbound_only: workload.names_peers() };
        for network in &self.network {
            match network.as_str() {
                "bridge" | "default" => {}
                "none" => workload.is_offline = true,
                _ => _ = workload.networks.insert(network.clone(), membership.clone()),
            }
        }

        ensure!(self.network_alias.is_empty() || !workload.networks.is_empty(), "--network-alias needs --network NAME");
        for link in &self.link {
            link.add_to(workload);
        }

        // The workload reaches itself under each of its names.
        let own_aliases = workload.service.iter().flat_map(|names| &names.aliases);
        for alias in own_aliases.chain(&self.network_alias).cloned().collect::<Vec<_>>() {
            if !names::is_external(&alias, workload) {
                add_hostname(workload, alias);
            }
        }

        Ok(nova_local::rules::check(workload)?)
    }
}

impl Link {
    fn add_to(&self, workload: &mut WorkloadSpec) {
        let to = WorkloadRef { name: self.target.clone(), is_qualified: false };
        workload.grants.push(Grant::new(Scheme::Tcp, Destination::Workload(to), None));

        if let Some(alias) = &self.alias {
            let own = ServiceNames { name: workload.name.clone(), ..ServiceNames::default() };
            workload.service.get_or_insert(own).links.insert(alias.clone(), self.target.clone());
        }
    }
}

fn add_hostname(workload: &mut WorkloadSpec, alias: String) {
    let own = workload.short_name().to_owned();
    let hostnames = &mut workload.guest.options.hostnames;
    if hostnames.is_empty() {
        hostnames.push(own);
    }
    if !hostnames.contains(&alias) {
        hostnames.push(alias);
    }
}

/// Accepts the names that Docker does. One that is not a DNS label becomes an alias of a name that is.
pub(super) fn parse_name(text: &str) -> anyhow::Result<ContainerName> {
    check_docker_name(text)?;
    if let Ok(workload) = names::parse(text) {
        return Ok(ContainerName { workload, names: None });
    }

    let lower = text.to_ascii_lowercase();
    ensure!(lower != "localhost", "the name is reserved; choose another");

    let prefix = if lower.starts_with(|c: char| c.is_ascii_digit()) { "w-" } else { "" };
    let derived = format!("{prefix}{:.50}-{}", slug(&lower), hex::encode(&Sha256::digest(&lower)[..3]));
    let workload = names::parse(&lower).unwrap_or(derived);

    let alias = names::parse_alias(&lower).ok();
    let names = ServiceNames {
        name: alias.clone().filter(|alias| !alias.contains('.')).unwrap_or_else(|| workload.clone()),
        container_name: Some(lower),
        aliases: alias.into_iter().collect(),
        ..ServiceNames::default()
    };
    Ok(ContainerName { workload, names: Some(names) })
}

fn parse_network(text: &str) -> anyhow::Result<String> {
    ensure!(text != "host", Refusal::HostNetwork);
    ensure!(!text.starts_with("container:"), Refusal::SharedNamespace);

    check_docker_name(text)?;
    Ok(text.to_owned())
}

fn parse_link(text: &str) -> anyhow::Result<Link> {
    let (name, alias) = match text.split_once(':') {
        Some((name, alias)) => (name, Some(names::parse_alias(alias)?)),
        None => (text, None),
    };

    let ContainerName { workload, names } = parse_name(name)?;
    Ok(Link { target: names.map_or(workload, |names| names.name), alias })
}

fn check_docker_name(text: &str) -> anyhow::Result<()> {
    let is_valid = text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    if is_valid { Ok(()) } else { Err(anyhow!("start with a letter or digit, and use letters, digits, _, . and -")) }
}
