//! Delegating mode: runs the cluster's own CNI configuration against an outer namespace instead of the sandbox's.
//!
//! The cluster's plugins see an ordinary pod, so IPAM, routing and NetworkPolicy remain their job. The sandbox's
//! namespace is never touched, so it has no interface whatever fails.

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_daemon::files::{self, FileMode, ReplaceOptions};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::args::CniArgs;
use super::error::{CniError, ErrorCode};
use super::netns;
use super::plugin::{Plugin, addresses};

/// The node agent's socket. The plugin sends a pod UID and reads `ok` or an error message, each as one line.
pub const AGENT_SOCKET: &str = "/run/nova/cni.sock";
/// Directory with one [`Attachment`] per sandbox.
const STATE_DIR: &str = "/run/nova/cni";
/// Longer than the agent's own timeout, and shorter than the kubelet's.
const AGENT_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum length of the agent's response in bytes.
const MAX_RESPONSE_LEN: u64 = 4096;

/// The `delegate` key of the network configuration.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct DelegateConfig {
    /// Directory of the cluster's CNI configuration.
    conf_dir: PathBuf,
}

/// A network configuration list.
#[derive(Serialize, Deserialize)]
struct NetworkList {
    name: String,
    #[serde(rename = "cniVersion", default)]
    version: String,
    plugins: Vec<Map<String, Value>>,
}

/// What `DEL` needs to know about `ADD`, since the cluster's configuration may change in between.
#[derive(Serialize, Deserialize)]
struct Attachment {
    network: NetworkList,
    result: Option<Value>,
    ip: Option<Ipv4Addr>,
}

/// One invocation of the plugin in delegating mode.
pub(super) struct Delegate<'a> {
    args: &'a CniArgs,
    config: &'a DelegateConfig,
    runtime_config: &'a Map<String, Value>,
    outer: PathBuf,
    state_file: PathBuf,
}

impl<'a> Delegate<'a> {
    pub(super) fn new(
        args: &'a CniArgs,
        config: &'a DelegateConfig,
        runtime_config: &'a Map<String, Value>,
    ) -> Result<Self, CniError> {
        let id = &args.container;
        if !id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte)) {
            return Err(CniError::new(ErrorCode::InvalidEnvironment, format!("CNI_CONTAINERID {id:?} is invalid")));
        }

        let outer = format!("{}-{id}", netns::SUPERVISOR_NETNS).into();
        Ok(Self { args, config, runtime_config, outer, state_file: format!("{STATE_DIR}/{id}.json").into() })
    }

    /// Attaches the pod and returns its address. After a failure the runtime calls `DEL`, which cleans up.
    pub(super) fn add(&self) -> Result<Ipv4Addr, CniError> {
        let network = load_network(&self.config.conf_dir)?;
        let mut attachment = Attachment { network, result: None, ip: None };
        self.wait_for_agent()?;
        self.save(&attachment)?;
        netns::create(&self.outer, async |_| Ok(())).map_err(io_error("create the pod's outer namespace"))?;

        let mut output = Vec::new();
        for plugin in &attachment.network.plugins {
            output = self.call("ADD", &attachment, plugin)?;
            attachment.result = serde_json::from_slice(&output).ok();
        }

        let no_address =
            |cause| CniError::new(ErrorCode::Ipam, "the cluster's CNI returned no usable address").with_details(cause);
        let addresses = addresses(&output).map_err(no_address)?;
        let ip = addresses.into_iter().find_map(|ip| match ip {
            IpAddr::V4(ip) => Some(ip),
            IpAddr::V6(_) => None,
        });
        attachment.ip = ip;
        self.save(&attachment)?;

        let ip = ip.ok_or_else(|| no_address(String::new()))?;
        netns::attach(&self.outer, &self.args.interface, ip).map_err(io_error("connect the pod to the supervisors"))?;
        Ok(ip)
    }

    /// Detaches the pod. This needs no agent, may be repeated, and also works after a reboot.
    pub(super) fn del(&self) -> Result<(), CniError> {
        let attachment = match self.saved() {
            Some(attachment) => attachment,
            None => match load_network(&self.config.conf_dir) {
                Ok(network) => Attachment { network, result: None, ip: None },
                // `ADD` failed for the same reason. An error would leave the sandbox stuck.
                Err(_) => return Ok(()),
            },
        };

        // Detach before the address is released, and so before another pod can get it.
        if let Some(ip) = attachment.ip
            && netns::exists(&self.outer)
        {
            netns::detach(&self.outer, ip).map_err(io_error("disconnect the pod from the supervisors"))?;
        }

        for plugin in attachment.network.plugins.iter().rev() {
            self.call("DEL", &attachment, plugin)?;
        }

        netns::remove(&self.outer).map_err(io_error("remove the pod's outer namespace"))?;
        match fs::remove_file(&self.state_file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error("remove the pod's state")(error)),
            _ => Ok(()),
        }
    }

    pub(super) fn check(&self) -> Result<(), CniError> {
        let attachment = match self.saved() {
            Some(attachment) if attachment.ip.is_some() && netns::exists(&self.outer) => attachment,
            _ => return Err(CniError::new(ErrorCode::UnknownContainer, "pod is not attached")),
        };

        if attachment.network.has_prev_result() {
            for plugin in &attachment.network.plugins {
                self.call("CHECK", &attachment, plugin)?;
            }
        }

        Ok(())
    }

    /// Runs one plugin of the list as a container runtime would (CNI specification, section 3).
    fn call(&self, command: &str, attachment: &Attachment, plugin: &Map<String, Value>) -> Result<Vec<u8>, CniError> {
        let Attachment { network, result, .. } = attachment;
        let mut config = Value::Object(plugin.clone());
        config["name"] = json!(network.name);
        config["cniVersion"] = json!(network.version);

        if let Some(result) = result
            && (command == "ADD" || network.has_prev_result())
        {
            config["prevResult"] = result.clone();
        }

        for (capability, value) in self.runtime_config {
            if config["capabilities"][capability] == true {
                config["runtimeConfig"][capability] = value.clone();
            }
        }

        let namespace = if netns::exists(&self.outer) { &self.outer } else { Path::new("") };
        let name = config["type"].as_str().unwrap_or_default();
        let text = config.to_string();
        let plugin = Plugin::find(name, &self.args.path, text.as_bytes())?;
        plugin.in_namespace(namespace).call(command)
    }

    /// Blocks until the node can serve the pod, so that its first call succeeds.
    fn wait_for_agent(&self) -> Result<(), CniError> {
        let uid = self.args.extra.split(';').find_map(|pair| pair.strip_prefix("K8S_POD_UID="));
        let uid = uid.ok_or_else(|| CniError::new(ErrorCode::InvalidEnvironment, "CNI_ARGS has no K8S_POD_UID"))?;

        match query_agent(uid) {
            Ok(response) if response == "ok" => Ok(()),
            Ok(reason) => Err(CniError::new(ErrorCode::TryAgain, reason)),
            Err(error) => Err(CniError::new(ErrorCode::TryAgain, "the nova node agent is not responding")
                .with_details(format!("{AGENT_SOCKET}: {error}; check the nova-node pod on this node"))),
        }
    }

    fn save(&self, attachment: &Attachment) -> Result<(), CniError> {
        let temp = self.state_file.with_extension("new");
        let write = || {
            fs::create_dir_all(STATE_DIR)?;
            // The cluster's configuration may contain credentials.
            let options =
                ReplaceOptions { mode: FileMode::Masked(0o600), temp_path: Some(&temp), ..Default::default() };
            files::replace(&self.state_file, &serde_json::to_vec(attachment)?, options)
        };
        write().map_err(io_error("save the pod's state"))
    }

    fn saved(&self) -> Option<Attachment> {
        let text = fs::read(&self.state_file).ok()?;
        serde_json::from_slice(&text).ok()
    }
}

impl NetworkList {
    /// Returns whether `CHECK` exists and `DEL` gets a `prevResult`, which is the case from version 0.4.0.
    fn has_prev_result(&self) -> bool {
        self.version.split('.').map_while(|part| part.parse::<u32>().ok()).ge([0, 4])
    }
}

/// Sends a pod UID to the node agent and returns its response.
fn query_agent(uid: &str) -> io::Result<String> {
    let mut agent = UnixStream::connect(AGENT_SOCKET)?;
    agent.set_read_timeout(Some(AGENT_TIMEOUT))?;
    agent.write_all(format!("{uid}\n").as_bytes())?;

    let response = BufReader::new(agent.take(MAX_RESPONSE_LEN)).lines().next();
    response.unwrap_or(Err(io::ErrorKind::UnexpectedEof.into()))
}

/// Loads the configuration that containerd uses for ordinary pods: the first file by name.
fn load_network(dir: &Path) -> Result<NetworkList, CniError> {
    let invalid = |details: String| {
        let message = format!("failed to load the cluster's CNI configuration from {}", dir.display());
        CniError::new(ErrorCode::InvalidConfig, message).with_details(details)
    };

    let is_config =
        |path: &PathBuf| path.extension().is_some_and(|it| it == "conf" || it == "conflist" || it == "json");
    let entries = fs::read_dir(dir).map_err(|error| invalid(format!("{error}; install a CNI plugin")))?;
    let path = entries.flatten().map(|entry| entry.path()).filter(is_config).min();
    let path = path.ok_or_else(|| invalid("the directory has no configuration; install a CNI plugin".to_owned()))?;

    let network = read_network(&path).map_err(|error| invalid(format!("{}: {error}", path.display())))?;
    if network.plugins.iter().any(|plugin| plugin.get("type").is_some_and(|name| name == "nova-cni")) {
        return Err(invalid(format!("{} uses nova-cni itself; move it to another directory", path.display())));
    }

    Ok(network)
}

/// Reads a configuration list. A single plugin's configuration becomes a list of one.
fn read_network(path: &Path) -> io::Result<NetworkList> {
    let text = fs::read(path)?;
    let mut config: Map<String, Value> = serde_json::from_slice(&text)?;
    if !config.contains_key("plugins") {
        config.insert("plugins".to_owned(), json!([config]));
    }
    Ok(serde_json::from_value(config.into())?)
}

fn io_error(action: &str) -> impl FnOnce(io::Error) -> CniError {
    move |error| CniError::new(ErrorCode::Io, format!("failed to {action}")).with_details(error)
}
