//! A test node that runs only the driver binary. The tests act as its kubelet.

use std::fs::{self, OpenOptions};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use nova_testkit::{TIMEOUT, wait_until};
use nova_uds_csi::wire::csi::node_client::NodeClient;
use nova_uds_csi::wire::csi::volume_capability::access_mode::Mode;
use nova_uds_csi::wire::csi::volume_capability::{AccessMode, AccessType, MountVolume};
use nova_uds_csi::wire::csi::{NodePublishVolumeRequest, NodeUnpublishVolumeRequest, VolumeCapability};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};

pub(crate) const DRIVER: &str = "csi.aether.io";
pub(crate) const POD_A: &str = "0d3c7b1e-9f52-4c1b-a5c0-6f0e4a1d2b3c";
pub(crate) const POD_B: &str = "1d3c7b1e-9f52-4c1b-a5c0-6f0e4a1d2b3c";
pub(crate) const POD_C: &str = "2d3c7b1e-9f52-4c1b-a5c0-6f0e4a1d2b3c";
pub(crate) const FS_GROUP: &str = "65532";

pub(crate) struct TestNode {
    dir: TempDir,
    child: Option<Child>,
}

/// An entry in `/proc/thread-self/mountinfo`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MountEntry {
    pub(crate) mount_point: PathBuf,
    pub(crate) flags: String,
    pub(crate) fs_type: String,
    pub(crate) options: String,
}

impl TestNode {
    /// Creates the node's directory without starting the driver.
    pub(crate) fn stopped() -> Self {
        Self { dir: tempfile::Builder::new().prefix("csi").tempdir().unwrap(), child: None }
    }

    pub(crate) fn start() -> Self {
        let mut node = Self::stopped();
        node.start_driver();
        node
    }

    /// Starts the driver in new mount and network namespaces. Requires root.
    pub(crate) fn with_mounts() -> Self {
        assert!(geteuid().is_root(), "this test needs root");

        // Applies to this thread and the processes that it spawns.
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET).unwrap();
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        let mut node = Self::stopped();

        // Detaching this tmpfs on drop removes every mount below it.
        mount(Some("node"), node.dir.path(), Some("tmpfs"), MsFlags::empty(), none).unwrap();
        node.start_driver();
        node
    }

    /// Starts the driver and waits for its registration socket.
    pub(crate) fn start_driver(&mut self) {
        self.spawn();
        wait_until("driver is discoverable", || UnixStream::connect(self.registration_socket()).is_ok());
    }

    pub(crate) fn spawn(&mut self) {
        let log = OpenOptions::new().create(true).append(true).open(self.path("log")).unwrap();
        self.child = Some(self.command().stderr(log).spawn().unwrap());
    }

    /// Returns the driver command with this node's arguments.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_nova-uds-csi"));
        command.args(["--node-id", "node-1", "--kubelet-root"]).arg(self.path("k"));
        command.arg("--root").arg(self.path("uds"));
        command
    }

    /// Starts the driver with a soft `RLIMIT_NOFILE` of 64.
    pub(crate) fn start_with_low_fd_limit(&mut self) {
        let driver = self.command();
        let mut shell = Command::new("sh");
        shell.args(["-c", "ulimit -S -n 64 && exec \"$0\" \"$@\""]).arg(driver.get_program()).args(driver.get_args());
        self.child = Some(shell.spawn().unwrap());
        wait_until("driver is discoverable", || UnixStream::connect(self.registration_socket()).is_ok());
    }

    /// Returns the driver's soft and hard `RLIMIT_NOFILE`.
    pub(crate) fn fd_limits(&self) -> (String, String) {
        let child = self.child.as_ref().unwrap();
        let limits = fs::read_to_string(format!("/proc/{}/limits", child.id())).unwrap();
        let files = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
        let mut numbers = files.split_whitespace().map(str::to_owned);
        (numbers.next().unwrap(), numbers.next().unwrap())
    }

    pub(crate) fn terminate(&self) {
        self.signal(Signal::SIGTERM);
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let child = self.child.as_ref().unwrap();
        kill(Pid::from_raw(child.id().try_into().unwrap()), signal).unwrap();
    }

    /// Waits for the driver to exit. Polls asynchronously so that the test's gRPC connections can close gracefully.
    pub(crate) async fn wait_for_exit(&mut self) -> ExitStatus {
        let mut child = self.child.take().unwrap();
        let exit = async {
            loop {
                if let Some(status) = child.try_wait().unwrap() {
                    return status;
                }
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(TIMEOUT, exit).await.unwrap()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn csi_socket(&self) -> PathBuf {
        self.path("k/plugins").join(DRIVER).join("csi.sock")
    }

    /// Returns the path of the kubelet plugin registration socket.
    pub(crate) fn registration_socket(&self) -> PathBuf {
        self.path("k/plugins_registry").join(format!("{DRIVER}-reg.sock"))
    }

    /// Returns the driver's stderr so far.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap()
    }

    pub(crate) async fn node_client(&self) -> NodeClient<Channel> {
        NodeClient::new(connect(&self.csi_socket()).await)
    }

    /// Returns the pod's socket directory on the host.
    pub(crate) fn pod_dir(&self, pod: &str) -> PathBuf {
        self.path("uds").join(pod)
    }

    /// Returns the kubelet's target path for a volume.
    pub(crate) fn target(&self, pod: &str, volume: &str) -> PathBuf {
        self.path("k/pods").join(pod).join("volumes/kubernetes.io~csi").join(volume).join("mount")
    }

    /// Builds the kubelet's publish request for a pod whose `fsGroup` is `group`.
    pub(crate) fn publish_request(&self, pod: &str, volume: &str, group: &str) -> NodePublishVolumeRequest {
        let target = self.target(pod, volume);
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        let mount = MountVolume { volume_mount_group: group.to_owned(), ..MountVolume::default() };

        let context = [
            ("csi.storage.k8s.io/ephemeral", "true"),
            ("csi.storage.k8s.io/pod.uid", pod),
            // Names chosen by the pod's author must never be used in paths.
            ("csi.storage.k8s.io/pod.name", "../../name"),
            ("csi.storage.k8s.io/pod.namespace", "../../namespace"),
            ("csi.storage.k8s.io/serviceAccount.name", "/etc"),
        ];

        NodePublishVolumeRequest {
            volume_id: format!("../../{pod}-{volume}"),
            target_path: target.display().to_string(),
            volume_capability: Some(VolumeCapability {
                access_type: Some(AccessType::Mount(mount)),
                access_mode: Some(AccessMode { mode: Mode::SingleNodeWriter.into() }),
            }),
            volume_context: context.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..NodePublishVolumeRequest::default()
        }
    }

    pub(crate) fn unpublish_request(&self, pod: &str, volume: &str) -> NodeUnpublishVolumeRequest {
        let target_path = self.target(pod, volume).display().to_string();
        NodeUnpublishVolumeRequest { volume_id: format!("../../{pod}-{volume}"), target_path }
    }

    /// Returns the mounts below the node's directory, excluding its own tmpfs.
    pub(crate) fn mounts(&self) -> Vec<MountEntry> {
        let table = fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
        let entries = table.lines().map(|line| {
            let fields: Vec<&str> = line.split(' ').collect();
            let separator = fields.iter().position(|field| *field == "-").unwrap();
            MountEntry {
                mount_point: fields[4].into(),
                flags: fields[5].to_owned(),
                fs_type: fields[separator + 1].to_owned(),
                options: fields[separator + 3].to_owned(),
            }
        });

        entries
            .filter(|entry| entry.mount_point != self.dir.path() && entry.mount_point.starts_with(self.dir.path()))
            .collect()
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        let _ = umount2(self.dir.path(), MntFlags::MNT_DETACH);
    }
}

pub(crate) async fn connect(socket: &Path) -> Channel {
    let address = format!("unix://{}", socket.display());
    Endpoint::from_shared(address).unwrap().connect().await.unwrap()
}
