//! Pods that run an OCI image. This module prepares a boot, which a microVM or a process guest then runs.
//!
//! | Path under `<state dir>` | Contents |
//! |---|---|
//! | `images/` | The [image store](nova_images::store) |
//! | `containers/<pod>/` | The pod's writable layer, output and status, until its placement is removed |
//! | `volumes/<name>.ext4`, `volumes/<name>/` | Volumes: a disk for one microVM, or a shared directory |
//! | `workspaces/<pod>/tree/` | The source of a `workspace` mount. The agent neither creates nor deletes it |
//! | `initramfs/` | The cached initramfs of microVMs that run an image |

mod limits;
mod merge;
mod storage;
mod tools;

use std::path::{Path, PathBuf};

use clap::Args;
use nova_images::store::{Image, ImageStore};
use nova_model::{ImageLaunch, MountSource};
use nova_proto::container::{ContainerConfig, RootFs};
use nova_proto::spec::Runtime;

pub use self::limits::{UnenforceableLimitError, resource_limits};
pub use self::storage::sharing_remedy;
pub(crate) use self::storage::{Device, DeviceSource, LAYER_DIR, ShareOwner, VolumeClaim};
use self::storage::{Devices, VolumeClaims};
pub use self::tools::JailedTools;
use super::boot_queue::BootQueue;
use super::{GuestError, io_error, off_thread};
use crate::console::ContainerStatus;
use crate::host::dirs;
use crate::placement::Placement;

/// Directories searched after `PATH`, which lacks them for ordinary users.
const SYSTEM_DIRS: [&str; 3] = ["/usr/sbin", "/sbin", "/usr/libexec"];

/// Options for pods that run an OCI image.
#[derive(Debug, Clone, Default, Args)]
pub struct ImageOptions {
    /// Directory of OCI images, volumes and containers
    ///
    /// Required for pods that set `guest.image`.
    #[arg(long, value_name = "DIR")]
    pub state_dir: Option<PathBuf>,
    /// Let containers start as root inside their guest
    #[arg(long, requires = "state_dir")]
    pub allow_root_images: bool,
    /// Let pods mount directories and files of this host
    #[arg(long, requires = "state_dir")]
    pub allow_host_mounts: bool,
    /// Directory or file that is read-only in host mounts (repeatable)
    #[arg(long, value_name = "PATH", requires = "state_dir")]
    pub protect: Vec<PathBuf>,
    /// Let pods choose `runtime: container`, which shares this host's kernel
    #[arg(long, requires = "state_dir")]
    pub allow_containers: bool,
    /// Delegated cgroup v2 directory, without processes, for containers on this host's kernel
    ///
    /// Without it, they cannot have memory, CPU or process limits.
    #[arg(long, value_name = "DIR", requires = "state_dir")]
    pub container_cgroup: Option<PathBuf>,
    /// Path of crun [default: search PATH]
    #[arg(long, value_name = "PATH", requires = "state_dir")]
    pub crun: Option<PathBuf>,
    /// Path of virtiofsd, 1.13 or later [default: search PATH]
    #[arg(long, value_name = "PATH", requires = "state_dir")]
    pub virtiofsd: Option<PathBuf>,
}

/// The node's support for OCI images.
#[derive(Debug)]
pub struct ImageHost {
    options: ImageOptions,
    dir: PathBuf,
    /// Directories that no share may expose.
    private: Vec<PathBuf>,
    tools: JailedTools,
    claims: VolumeClaims,
    pub(crate) boots: BootQueue,
}

/// One boot of a container.
#[derive(Debug)]
pub struct Container {
    pub(super) config: ContainerConfig,
    /// `<state dir>/containers/<pod>`.
    pub(super) dir: PathBuf,
    /// The file systems that `config` refers to.
    pub(super) devices: Vec<Device>,
    pub(super) wait_for_attach: bool,
    /// The cgroup to create for a process guest.
    pub(super) cgroup: Option<PathBuf>,
    pub(super) crun: PathBuf,
    pub(super) virtiofsd: Option<PathBuf>,
    /// Directory in which the initramfs is cached.
    pub(super) cache_dir: PathBuf,
}

impl ImageHost {
    /// Creates the directories under `dir`, which is the state directory.
    pub(crate) fn open(
        dir: &Path,
        options: &ImageOptions,
        tools: JailedTools,
        private: Vec<PathBuf>,
    ) -> Result<Self, GuestError> {
        // Containers create setuid files, which the host's other users must not reach.
        for path in ["containers", "volumes", "initramfs"].map(|name| dir.join(name)) {
            dirs::create(&path, 0o700, None, None).map_err(io_error("create", &path))?;
        }

        let claims = VolumeClaims::new(dir.join("volumes"));
        Ok(Self { options: options.clone(), dir: dir.to_owned(), private, tools, claims, boots: BootQueue::new() })
    }

    pub(crate) fn container_dir(&self, pod_uid: &str) -> PathBuf {
        self.dir.join("containers").join(pod_uid)
    }

    /// Creates the volume `name`, which must be valid, as a directory that several guests can mount at once. Returns
    /// `false` if it is a disk, or a booting microVM is about to make it one.
    pub fn share_volume(&self, name: &str) -> Result<bool, GuestError> {
        self.claims.share(name)
    }

    /// Reserves the pod's volume disks, which two kernels must not mount at once.
    pub(crate) fn claim_volumes(&self, placement: &Placement) -> Result<VolumeClaim, GuestError> {
        let mut names = Vec::new();
        for mount in placement.guest.image.iter().flat_map(|image| &image.mounts) {
            let MountSource::Volume(name) = &mount.source else { continue };
            let needs_directory = mount.is_shared || placement.guest.runtime != Runtime::Microvm;
            if needs_directory && !self.share_volume(name)? {
                let message = format!("volume {name} is a disk for one microVM at a time: {}", sharing_remedy(name));
                return Err(GuestError::Placement(message));
            }
            names.push(name.as_str());
        }

        let holder = format!("{} (pod {})", placement.endpoint.workload.id, placement.pod_uid());
        self.claims.claim(&holder, names)
    }

    /// Prepares a boot that runs the pod's command.
    pub(crate) async fn prepare(
        &self,
        placement: &Placement,
        launch: &ImageLaunch,
        wait_for_attach: bool,
    ) -> Result<Container, GuestError> {
        let dir = self.container_dir(placement.pod_uid());
        ContainerStatus::reset(&dir).map_err(io_error("reset the status in", &dir))?;

        let container = self.create(placement, launch).await?;
        Ok(Container { wait_for_attach, ..container })
    }

    /// Prepares a boot that only serves the pod's files. Its monitor uses `dir`, so the pod's status and log remain.
    pub(crate) async fn prepare_files_only(
        &self,
        placement: &Placement,
        launch: &ImageLaunch,
        dir: &Path,
    ) -> Result<Container, GuestError> {
        // The monitor's jail expects this directory.
        dirs::create(&dir.join(LAYER_DIR), 0o700, None, None).map_err(io_error("create", dir))?;

        let mut container = self.create(placement, launch).await?;
        container.dir = dir.to_owned();
        container.config.is_files_only = true;
        container.config.options.timeout_s = None;
        Ok(container)
    }

    /// Checks that the node permits the pod, and creates its file systems.
    async fn create(&self, placement: &Placement, launch: &ImageLaunch) -> Result<Container, GuestError> {
        let dir = self.container_dir(placement.pod_uid());
        let runtime = placement.guest.runtime;
        self.check_permissions(launch, runtime)?;
        let image = self.find_image(placement, launch)?;

        let parent_cgroup = self.options.container_cgroup.as_deref();
        let limits = resource_limits(launch, runtime, parent_cgroup).map_err(GuestError::Limit)?;
        let cgroup = limits.and(parent_cgroup).map(|parent| parent.join(format!("pod-{}", placement.pod_uid())));

        let process = merge::process(&image.config, &placement.guest, launch)?;
        let stop_signal = merge::stop_signal(&image.config, launch)?;
        let healthcheck = merge::healthcheck(&image.config, launch);
        let crun = find_program("crun", self.options.crun.as_deref())?;

        let mut console_token = [0; 16];
        getrandom::fill(&mut console_token).map_err(|error| GuestError::Program(error.to_string()))?;

        let protected = &self.options.protect;
        let user = process.user.as_deref();
        let mut devices = Devices::new(
            &self.dir,
            runtime == Runtime::Container,
            &self.private,
            protected,
            user,
            image,
            self.tools.clone(),
        );
        let container_dir = dir.clone();
        let workspace = workspace_tree(&self.dir, placement.pod_uid());
        let mounts = launch.mounts.clone();
        let (root, mounts, devices) = off_thread(move || {
            let mounts =
                mounts.iter().map(|mount| devices.mount(mount, &mounts, &workspace)).collect::<Result<_, _>>()?;
            let image = devices.image()?;
            let writable = devices.writable(&container_dir)?;
            Ok((RootFs { image, writable }, mounts, devices.into_list()))
        })
        .await?;

        let guest_crun = if runtime == Runtime::Container { "/run/nova/crun" } else { "/nova/crun" };
        let config = ContainerConfig {
            console_token,
            root,
            process,
            allow_root: self.options.allow_root_images,
            mounts,
            stop_signal,
            options: launch.options.clone(),
            healthcheck,
            limits,
            runtime: guest_crun.into(),
            is_files_only: false,
        };

        let virtiofsd = self.options.virtiofsd.clone();
        Ok(Container {
            config,
            dir,
            devices,
            wait_for_attach: false,
            cgroup,
            crun,
            virtiofsd,
            cache_dir: self.dir.join("initramfs"),
        })
    }

    fn check_permissions(&self, launch: &ImageLaunch, runtime: Runtime) -> Result<(), GuestError> {
        let has_host_mounts = launch.mounts.iter().any(|mount| matches!(mount.source, MountSource::Host(_)));
        let (setting, flag) = if has_host_mounts && !self.options.allow_host_mounts {
            ("host_path", "--allow-host-mounts")
        } else if runtime == Runtime::Container && !self.options.allow_containers {
            ("runtime: container", "--allow-containers")
        } else {
            return Ok(());
        };
        Err(GuestError::Placement(format!("this node forbids {setting}: remove it, or start the agent with {flag}")))
    }

    fn find_image(&self, placement: &Placement, launch: &ImageLaunch) -> Result<Image, GuestError> {
        let name = &launch.name;
        let dir = self.dir.join("images");
        let found = ImageStore::new(&dir).find(name).map_err(io_error("read the image store", &dir))?;
        let Some(image) = found else {
            let message = format!("image {name} is not in {}: add it with `nova pull`", dir.display());
            return Err(GuestError::Program(message));
        };

        // The digest selects the syscall profile, which was approved for that image only.
        match &placement.endpoint.image_digest {
            Some(digest) if *digest != image.id => Err(GuestError::Placement(format!(
                "guest.image {name} has the ID {}, but image_digest is {digest}: make them equal",
                image.id
            ))),
            _ => Ok(image),
        }
    }

    /// Deletes a pod's writable layer, output and status.
    pub(crate) async fn remove_container(&self, pod_uid: &str) {
        let dir = self.container_dir(pod_uid);
        if let Err(error) = off_thread(move || storage::remove_tree(&dir)).await {
            tracing::warn!(pod = pod_uid, "{error}");
        }
    }
}

/// Returns the source of a pod's `workspace` mount.
pub fn workspace_tree(state_dir: &Path, pod_uid: &str) -> PathBuf {
    state_dir.join("workspaces").join(pod_uid).join("tree")
}

/// Returns the configured path of a program, or searches for it.
pub(super) fn find_program(name: &str, configured: Option<&Path>) -> Result<PathBuf, GuestError> {
    match configured {
        Some(path) if path.is_file() => Ok(path.to_owned()),
        Some(path) => Err(GuestError::MissingFile(path.to_owned())),
        None => {
            let path = std::env::var_os("PATH").unwrap_or_default();
            let dirs = std::env::split_paths(&path).chain(SYSTEM_DIRS.map(PathBuf::from));
            crate::host::find_in(dirs, name).ok_or_else(|| GuestError::MissingFile(name.into()))
        }
    }
}
