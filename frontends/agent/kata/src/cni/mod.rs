//! A CNI plugin for VMs without a NIC. It allocates the pod's address but creates no interface.
//!
//! ```text
//! container runtime --ADD--> nova-cni --ADD--> IPAM plugin of the configuration (host-local, ...)
//!                   <------- address  <------- address
//! ```
//!
//! The runtime reports the address as the pod IP. The guest assigns it to `lo`, and the node's supervisor accepts
//! connections for it. Since the pod's network namespace contains only `lo`, Kata gives the VM no network device.
//!
//! With `delegate` instead of `ipam`, the address comes from the cluster's own CNI plugins, which also route it.

mod args;
mod delegate;
mod error;
mod netns;
mod plugin;

use std::net::IpAddr;

use serde::Deserialize;
use serde_json::{Map, Value, json};

pub use self::args::CniArgs;
pub use self::delegate::AGENT_SOCKET;
use self::delegate::{Delegate, DelegateConfig};
use self::error::LATEST_VERSION;
pub use self::error::{CniError, ErrorCode};
pub use self::netns::{SUPERVISOR_NETNS, ensure_supervisor_netns};
use self::plugin::{Plugin, addresses};

/// Supported versions of the CNI specification.
const SUPPORTED_VERSIONS: [&str; 3] = ["0.3.1", "0.4.0", LATEST_VERSION];
/// First version whose `ips` entries have no `version` (IP family) field.
const VERSION_WITHOUT_FAMILY: &str = "1.0.0";
/// The supported version that predates `CHECK`.
const VERSION_WITHOUT_CHECK: &str = "0.3.1";

/// The fields of the network configuration that this plugin uses.
#[derive(Debug, Deserialize)]
struct NetworkConfig {
    #[serde(rename = "cniVersion", default)]
    version: String,
    #[serde(default)]
    ipam: IpamConfig,
    delegate: Option<DelegateConfig>,
    #[serde(rename = "runtimeConfig", default)]
    runtime_config: Map<String, Value>,
    #[serde(rename = "prevResult", default)]
    prev_result: Option<Value>,
}

#[derive(Debug, Default, Deserialize)]
struct IpamConfig {
    #[serde(rename = "type", default)]
    program: String,
}

/// Executes a CNI command. `configuration` is the plugin's stdin, and the returned value belongs on stdout.
///
/// # Errors
/// The caller must print the error to stdout too, and exit with a non-zero status.
pub fn execute(args: &CniArgs, configuration: &[u8]) -> Result<Option<Value>, CniError> {
    if args.command == "VERSION" {
        return Ok(Some(json!({"cniVersion": LATEST_VERSION, "supportedVersions": SUPPORTED_VERSIONS})));
    }

    let network: NetworkConfig = serde_json::from_slice(configuration).map_err(|error| {
        CniError::new(ErrorCode::Decode, "cannot parse the network configuration").with_details(error)
    })?;
    if !SUPPORTED_VERSIONS.contains(&network.version.as_str()) {
        let message = format!("cniVersion {:?} is not supported", network.version);
        return Err(CniError::new(ErrorCode::IncompatibleVersion, message)
            .with_details(format!("use one of {}", SUPPORTED_VERSIONS.join(", "))));
    }

    dispatch(args, &network, configuration).map_err(|error| error.with_version(&network.version))
}

fn dispatch(args: &CniArgs, network: &NetworkConfig, configuration: &[u8]) -> Result<Option<Value>, CniError> {
    args.check(matches!(args.command.as_str(), "ADD" | "CHECK"))?;
    let ipam = Plugin::find(&network.ipam.program, &args.path, configuration);
    let delegate = match &network.delegate {
        Some(config) => Some(Delegate::new(args, config, &network.runtime_config)?),
        None => None,
    };

    match (args.command.as_str(), delegate) {
        ("ADD", _) if network.prev_result.is_some() => {
            Err(CniError::new(ErrorCode::InvalidConfig, "nova-cni is chained after another plugin").with_details(
                "a supervised pod has no network interface: remove all other plugins from this network's list",
            ))
        }
        ("ADD", Some(delegate)) => {
            let ip = delegate.add()?;
            Ok(Some(result(&[ip.into()], &network.version)))
        }
        ("ADD", None) => add(network, &ipam?).map(Some),
        ("DEL", Some(delegate)) => {
            delegate.del()?;
            Ok(None)
        }
        ("DEL", None) => {
            ipam?.call("DEL")?;
            Ok(None)
        }
        ("CHECK", _) if network.version == VERSION_WITHOUT_CHECK => Err(CniError::new(
            ErrorCode::IncompatibleVersion,
            format!("cniVersion {VERSION_WITHOUT_CHECK} does not support CHECK"),
        )),
        ("CHECK", Some(delegate)) => {
            delegate.check()?;
            Ok(None)
        }
        // There is no interface to check. The guest and the supervisor hold the address.
        ("CHECK", None) => {
            ipam?.call("CHECK")?;
            Ok(None)
        }
        (other, _) => {
            Err(CniError::new(ErrorCode::InvalidEnvironment, format!("CNI_COMMAND {other:?} is not supported"))
                .with_details("supported commands are ADD, DEL, CHECK and VERSION"))
        }
    }
}

fn add(network: &NetworkConfig, ipam: &Plugin<'_>) -> Result<Value, CniError> {
    let allocated = ipam.call("ADD")?;
    match build_result(&allocated, &network.version) {
        Ok(result) => Ok(result),
        Err(cause) => {
            // The runtime never learns of this address, so release it here. A failure would recur on the runtime's DEL.
            let _ = ipam.call("DEL");
            Err(CniError::new(ErrorCode::Ipam, "the IPAM plugin returned no usable address").with_details(cause))
        }
    }
}

fn build_result(allocated: &[u8], version: &str) -> Result<Value, String> {
    let addresses = addresses(allocated)?;
    Ok(result(&addresses, version))
}

/// Builds the CNI result. It lists no interfaces, so the runtime attributes the addresses to the pod.
fn result(addresses: &[IpAddr], version: &str) -> Value {
    let ips: Vec<Value> = addresses.iter().map(|ip| ip_entry(*ip, version)).collect();
    json!({"cniVersion": version, "ips": ips})
}

fn ip_entry(ip: IpAddr, version: &str) -> Value {
    // Use a host prefix, since the workload has no on-link neighbours.
    let (family, prefix_len) = if ip.is_ipv4() { ("4", 32) } else { ("6", 128) };
    let address = format!("{ip}/{prefix_len}");
    if version == VERSION_WITHOUT_FAMILY {
        json!({"address": address})
    } else {
        json!({"version": family, "address": address})
    }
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
