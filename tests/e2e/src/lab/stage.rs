//! Locations of binaries and tools. `cargo xtask` passes the tools as JSON in `NOVA_STAGE`.

use std::path::PathBuf;

use anyhow::Context;
use serde::Deserialize;

/// What a guest is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum GuestKind {
    /// QEMU, without a network device.
    Microvm,
    /// Processes in namespaces, without root.
    Process,
}

impl GuestKind {
    /// The name on command lines.
    #[must_use]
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
    /// Folder of our binaries, for the host and for guests.
    #[serde(skip)]
    pub bins: PathBuf,
    /// QEMU.
    pub qemu: Option<PathBuf>,
    /// Guest kernel.
    pub kernel: Option<PathBuf>,
    /// Its modules.
    pub modules: Option<PathBuf>,
    /// The host side of vsock.
    pub vhost_device_vsock: Option<PathBuf>,
    /// Folder of SPIRE's server and agent, if they are built.
    pub spire: Option<PathBuf>,
    /// Directory of optimized binaries, for the node VM.
    pub optimized: Option<PathBuf>,
    /// The supervisor of the latest release, if there is one.
    pub previous: Option<PathBuf>,
    /// What a Kubernetes node is made of, if it is there.
    pub kubernetes: Option<KubernetesTools>,
}

/// What a Kubernetes node is made of.
#[derive(Debug, Clone, Deserialize)]
pub struct KubernetesTools {
    /// Folder of kubelet and kube-apiserver.
    pub programs: PathBuf,
    /// The Debian packages that a node needs, unpacked.
    pub packages: PathBuf,
}

impl Artifacts {
    /// Reads `NOVA_STAGE`. Without it only our own binaries are available, which is enough for process guests.
    ///
    /// # Errors
    /// If the variable is malformed or the current executable cannot be located.
    pub fn from_env() -> anyhow::Result<Self> {
        let tools = serde_json::from_str(std::env::var("NOVA_STAGE").as_deref().unwrap_or("{}"));
        let exe = std::env::current_exe()?;
        // Test binaries are one level below the programs.
        let bins = exe.ancestors().skip(1).find(|dir| !dir.ends_with("deps")).context("no binary directory")?;
        Ok(Self { bins: bins.to_owned(), ..tools.context("failed to parse NOVA_STAGE")? })
    }

    /// One of our binaries.
    #[must_use]
    pub fn binary(&self, name: &str) -> PathBuf {
        self.bins.join(name)
    }
}
