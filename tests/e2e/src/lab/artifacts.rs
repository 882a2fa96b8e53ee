//! Locations of binaries and tools. `cargo xtask` passes the tools as JSON in `NOVA_STAGE`.

use std::path::PathBuf;

use anyhow::Context;
use serde::Deserialize;

/// The way that guests are run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum GuestKind {
    /// QEMU microVMs without a network device
    Microvm,
    /// Processes in namespaces; does not require root
    Process,
}

impl GuestKind {
    /// Returns the name used on command lines.
    pub fn name(self) -> &'static str {
        match self {
            Self::Microvm => "microvm",
            Self::Process => "process",
        }
    }
}

/// The binaries and tools of one run.
#[derive(Debug, Clone, Deserialize)]
pub struct Artifacts {
    /// Directory of this workspace's binaries, for both host and guests.
    #[serde(skip)]
    pub bins: PathBuf,
    /// The QEMU binary.
    pub qemu: Option<PathBuf>,
    /// The guest kernel image.
    pub kernel: Option<PathBuf>,
    /// The guest kernel's modules.
    pub modules: Option<PathBuf>,
    /// The `vhost-device-vsock` binary, which implements the host side of vsock.
    pub vhost_device_vsock: Option<PathBuf>,
    /// Directory of the SPIRE server and agent, if they have been built.
    pub spire: Option<PathBuf>,
    /// Directory of optimized binaries, for the node VM.
    pub optimized: Option<PathBuf>,
    /// The supervisor of the latest release, if there is one.
    pub previous: Option<PathBuf>,
    /// The Kubernetes tools, if available.
    pub kubernetes: Option<KubernetesTools>,
}

/// The binaries and packages of a Kubernetes test cluster.
#[derive(Debug, Clone, Deserialize)]
pub struct KubernetesTools {
    /// The Kubernetes servers, kubectl and helm.
    pub programs: Vec<PathBuf>,
    /// containerd 2, CoreDNS and Traefik, which only the two-node cluster needs.
    pub cluster_programs: Vec<PathBuf>,
    /// Directory of the archives from `cargo xtask images`, with the tag `test`.
    pub images: Option<PathBuf>,
    /// Directory of the unpacked Debian packages that a node needs.
    pub packages: PathBuf,
}

impl Artifacts {
    /// Reads `NOVA_STAGE`. Without it only our own binaries are available, which is enough for process guests.
    ///
    /// # Errors
    /// If the variable is malformed.
    pub fn from_env() -> anyhow::Result<Self> {
        let tools = serde_json::from_str(std::env::var("NOVA_STAGE").as_deref().unwrap_or("{}"));
        Ok(Self { bins: nova_testkit::profile_dir(), ..tools.context("failed to parse NOVA_STAGE")? })
    }

    /// Returns the path of one of this workspace's binaries.
    pub fn binary(&self, name: &str) -> PathBuf {
        self.bins.join(name)
    }
}
