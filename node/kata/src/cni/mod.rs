//! A CNI plugin for pods whose machine has no network card: it says which address a pod has, and makes no interface.
//!
//! ```text
//! container runtime --ADD--> nova-cni --ADD--> IPAM plugin of the configuration (host-local, ...)
//!                   <------- address  <------- address
//! ```
//!
//! The runtime reports the address as the pod's; the guest has it on its `lo`, and the node's supervisor answers for it. What the runtime
//! finds in the pod's network namespace is `lo` alone, so Kata gives the machine no network device.

mod error;
mod ipam;

use std::ffi::OsString;
use std::net::IpAddr;

use serde::Deserialize;
use serde_json::{Value, json};

use self::error::LATEST_VERSION;
pub use self::error::{ErrorCode, CniError};
use self::ipam::IpamPlugin;

/// Versions of the specification that this plugin speaks.
const SUPPORTED_VERSIONS: [&str; 3] = ["0.3.1", "0.4.0", LATEST_VERSION];
/// The first that has no number of the protocol beside an address.
const VERSION_WITHOUT_FAMILY: &str = "1.0.0";
/// It has no CHECK.
const VERSION_WITHOUT_CHECK: &str = "0.3.1";

/// What the container runtime says in variables.
#[derive(Debug, Clone, Default)]
pub struct CniArgs {
    /// `CNI_COMMAND`
    pub command: String,
    /// `CNI_CONTAINERID`
    pub container: String,
    /// `CNI_NETNS`
    pub namespace: String,
    /// `CNI_IFNAME`
    pub interface: String,
    /// `CNI_PATH`
    pub path: OsString,
}

/// The part of a network's configuration that this plugin reads.
#[derive(Debug, Deserialize)]
struct NetworkConfig {
    #[serde(rename = "cniVersion", default)]
    version: String,
    #[serde(default)]
    ipam: IpamConfig,
    #[serde(rename = "prevResult", default)]
    prev_result: Option<Value>,
}

#[derive(Debug, Default, Deserialize)]
struct IpamConfig {
    #[serde(rename = "type", default)]
    program: String,
}

/// What an IPAM plugin answers, as far as it is passed on.
#[derive(Debug, Deserialize)]
struct IpamResult {
    #[serde(default)]
    ips: Vec<Allocation>,
}

#[derive(Debug, Deserialize)]
struct Allocation {
    address: String,
}

impl CniArgs {
    /// The variables of this process.
    #[must_use]
    pub fn from_environment() -> Self {
        let env_var = |name| std::env::var(name).unwrap_or_default();
        Self {
            command: env_var("CNI_COMMAND"),
            container: env_var("CNI_CONTAINERID"),
            namespace: env_var("CNI_NETNS"),
            interface: env_var("CNI_IFNAME"),
            path: std::env::var_os("CNI_PATH").unwrap_or_default(),
        }
    }

    fn check(&self, needs_namespace: bool) -> Result<(), CniError> {
        let variables = [
            ("CNI_CONTAINERID", self.container.is_empty()),
            ("CNI_IFNAME", self.interface.is_empty()),
            ("CNI_PATH", self.path.is_empty()),
            ("CNI_NETNS", needs_namespace && self.namespace.is_empty()),
        ];
        let missing: Vec<&str> =
            variables.iter().filter(|(_, is_missing)| *is_missing).map(|(name, _)| *name).collect();
        if missing.is_empty() {
            return Ok(());
        }
        let message = format!("{} missing in the environment", missing.join(", "));
        Err(CniError::new(ErrorCode::InvalidEnvironment, message).with_details("a container runtime calls this program and sets them"))
    }
}

/// Does what the runtime asks for. `configuration` is what it wrote to standard input; the answer goes to standard output.
///
/// # Errors
/// The failure goes to standard output too, and the exit code is not zero.
pub fn execute(args: &CniArgs, configuration: &[u8]) -> Result<Option<Value>, CniError> {
    if args.command == "VERSION" {
        return Ok(Some(json!({"cniVersion": LATEST_VERSION, "supportedVersions": SUPPORTED_VERSIONS})));
    }
    let network: NetworkConfig = serde_json::from_slice(configuration)
        .map_err(|error| CniError::new(ErrorCode::Decode, "cannot read the network's configuration").with_details(error))?;
    if !SUPPORTED_VERSIONS.contains(&network.version.as_str()) {
        let message = format!("cniVersion {:?} is not supported", network.version);
        return Err(CniError::new(ErrorCode::IncompatibleVersion, message).with_details(format!("write one of {}", SUPPORTED_VERSIONS.join(", "))));
    }
    dispatch(args, &network, configuration).map_err(|error| error.with_version(&network.version))
}

fn dispatch(args: &CniArgs, network: &NetworkConfig, configuration: &[u8]) -> Result<Option<Value>, CniError> {
    args.check(matches!(args.command.as_str(), "ADD" | "CHECK"))?;
    let ipam = IpamPlugin::find(&network.ipam.program, &args.path, configuration);
    match args.command.as_str() {
        "ADD" => add(network, &ipam?).map(Some),
        "DEL" => ipam?.call("DEL").map(|_| None),
        "CHECK" if network.version == VERSION_WITHOUT_CHECK => {
            Err(CniError::new(ErrorCode::IncompatibleVersion, format!("cniVersion {VERSION_WITHOUT_CHECK} has no CHECK")))
        }
        // There is nothing of ours to look at: the address is the guest's and the supervisor's.
        "CHECK" => ipam?.call("CHECK").map(|_| None),
        other => Err(CniError::new(ErrorCode::InvalidEnvironment, format!("CNI_COMMAND {other:?} is not supported"))
            .with_details("this plugin knows ADD, DEL, CHECK and VERSION")),
    }
}

fn add(network: &NetworkConfig, ipam: &IpamPlugin<'_>) -> Result<Value, CniError> {
    if network.prev_result.is_some() {
        return Err(CniError::new(ErrorCode::InvalidConfig, "another plugin comes before nova-cni").with_details(
            "a pod behind a supervisor has no network interface: remove every other plugin from the list of this network",
        ));
    }
    let allocated = ipam.call("ADD")?;
    build_result(&allocated, &network.version).map_err(|cause| {
        // The runtime never hears of this address, so nobody else would give it back. What fails here fails again at DEL.
        let _ = ipam.call("DEL");
        CniError::new(ErrorCode::Ipam, "the IPAM plugin gave no address that a workload can have").with_details(cause)
    })
}

/// The plugin's answer: addresses and no interface, so that the runtime takes them for the pod's own.
fn build_result(allocated: &[u8], version: &str) -> Result<Value, String> {
    let IpamResult { ips } = serde_json::from_slice(allocated).map_err(|error| error.to_string())?;
    let mut addresses = Vec::new();
    for Allocation { address } in ips {
        let ip = address.split_once('/').map_or(address.as_str(), |(ip, _)| ip);
        addresses.push(ip.parse::<IpAddr>().map_err(|_| format!("{address:?} is no address"))?);
    }
    if !addresses.iter().any(IpAddr::is_ipv4) {
        return Err("a workload needs an IPv4 address: give the IPAM plugin a subnet of those".to_owned());
    }
    let ips: Vec<Value> = addresses.into_iter().map(|ip| ip_entry(ip, version)).collect();
    Ok(json!({"cniVersion": version, "ips": ips}))
}

fn ip_entry(ip: IpAddr, version: &str) -> Value {
    // Nothing else is on the workload's link.
    let (family, prefix_len) = if ip.is_ipv4() { ("4", 32) } else { ("6", 128) };
    let address = format!("{ip}/{prefix_len}");
    if version == VERSION_WITHOUT_FAMILY { json!({"address": address}) } else { json!({"version": family, "address": address}) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_has_address_but_no_interface() {
        let ipam_result = br#"{"cniVersion":"x","ips":[{"version":"4","address":"10.64.3.11/26","gateway":"10.64.3.1","interface":0}],
            "routes":[{"dst":"0.0.0.0/0"}],"interfaces":[{"name":"eth0"}]}"#;
        let newest = json!({"cniVersion": "1.0.0", "ips": [{"address": "10.64.3.11/32"}]});
        assert_eq!(build_result(ipam_result, "1.0.0"), Ok(newest));
        let older = json!({"cniVersion": "0.4.0", "ips": [{"version": "4", "address": "10.64.3.11/32"}]});
        assert_eq!(build_result(ipam_result, "0.4.0"), Ok(older));
    }

    #[test]
    fn requires_ipv4_address() {
        for bad in
            ["", "{}", r#"{"ips":[]}"#, r#"{"ips":[{"address":"x/32"}]}"#, r#"{"ips":[{"address":"fd00::1/64"}]}"#]
        {
            assert!(build_result(bad.as_bytes(), "1.0.0").is_err(), "{bad}");
        }
    }
}
