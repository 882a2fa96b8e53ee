//! Runs the same container under plain crun and under `nova run`.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command};

use nova_testkit::oci::Image;
use nova_testkit::programs::{installed, try_run};
use nova_testkit::{wait_for_within, wait_until};
use serde_json::{Value, json};

use crate::common::{Host, Output, TIMEOUT};
use crate::images::registry::Registry;

const NAME: &str = "app";
const PUBLISHED_PORT: u16 = 18080;
/// Docker's defaults.
const CAPABILITIES: &str = "CHOWN DAC_OVERRIDE FSETID FOWNER MKNOD NET_RAW SETGID SETUID SETFCAP SETPCAP \
                            NET_BIND_SERVICE SYS_CHROOT KILL AUDIT_WRITE";

/// The flags of a container.
#[derive(Clone, Copy, Default)]
pub(super) struct Options {
    /// Flags that only `nova` needs, such as grants.
    pub(super) nova: &'static str,
    pub(super) env: &'static [&'static str],
    pub(super) port: Option<u16>,
    /// The mount point of a volume that outlives the container.
    pub(super) volume: Option<&'static str>,
}

/// Runs one container at a time, each with a fresh root.
pub(super) trait Runtime {
    /// Runs the image in the foreground. `command` replaces `CMD`.
    fn run(&mut self, command: &[&str]) -> Output;
    /// Starts the image in the background, and returns the address of its port.
    fn start(&mut self) -> SocketAddr;
    fn exec(&self, command: &[&str]) -> Output;
    /// Sends `STOPSIGNAL`, and removes the container. Returns its exit code and logs.
    fn stop(&mut self) -> Output;
}

/// Pushes the image to a registry, and runs `smoke_test` with each runtime.
pub(super) fn compare(host: &Host, image: &Image, options: Options, smoke_test: impl Fn(&mut dyn Runtime)) {
    let registry = Registry::start(host);
    let name = registry.push(image, "library/row:1");
    eprintln!("under crun");
    smoke_test(&mut Crun::pull(host, &name, image.document["config"].clone(), options));
    eprintln!("under nova");
    smoke_test(&mut Nova { host, image: name, options });
}

struct Nova<'a> {
    host: &'a Host,
    image: String,
    options: Options,
}

impl Nova<'_> {
    fn command(&self, mode: &str) -> Command {
        let mut command = self.host.command(&format!("run {mode} --name {NAME} {}", self.options.nova));
        command.args(self.options.env.iter().map(|variable| format!("--env={variable}")));
        command.args(self.options.port.map(|port| format!("--publish={PUBLISHED_PORT}:{port}")));
        command.args(self.options.volume.map(|target| format!("--volume=data:{target}"))).arg(&self.image);
        command
    }
}

impl Runtime for Nova<'_> {
    fn run(&mut self, command: &[&str]) -> Output {
        self.host.output(self.command("--rm").args(command))
    }

    fn start(&mut self) -> SocketAddr {
        let output = self.host.output(&mut self.command("--detach"));
        assert_eq!(output.code, Some(0), "{output:#?}");
        ([127, 0, 0, 1], PUBLISHED_PORT).into()
    }

    fn exec(&self, command: &[&str]) -> Output {
        self.host.output(self.host.command(&format!("exec {NAME} --")).args(command))
    }

    fn stop(&mut self) -> Output {
        self.host.nova(&format!("stop {NAME}"));
        let code = serde_json::from_value(self.host.workload(NAME)["exit_code"].clone()).unwrap();
        let logs = self.host.try_nova(&format!("logs {NAME}"));
        self.host.nova(&format!("rm {NAME}"));
        Output { code, ..logs }
    }
}

impl Drop for Nova<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{:#?}", self.host.try_nova(&format!("logs {NAME}")));
        }
    }
}

/// The reference: skopeo pulls, umoci unpacks, and crun runs with Docker's capabilities on the test's network.
struct Crun<'a> {
    host: &'a Host,
    bundle: PathBuf,
    image_config: Value,
    options: Options,
    process: Option<Child>,
}

impl<'a> Crun<'a> {
    fn pull(host: &'a Host, name: &str, image_config: Value, options: Options) -> Self {
        let script =
            "skopeo copy -q --src-tls-verify=false --dest-oci-accept-uncompressed-layers docker://$0 oci:pulled:1
                      umoci unpack --image pulled:1 bundle; mkdir bundle/volume";
        try_run(Command::new("sh").args(["-ec", script, name]).current_dir(host.dir())).unwrap();
        Self { host, bundle: host.dir().join("bundle"), image_config, options, process: None }
    }

    fn crun(&self, args: &[&str]) -> Command {
        // crun refuses a host with hybrid cgroups, even if it is told not to use them.
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "sh", "-ec", "mount -t tmpfs tmpfs /sys/fs/cgroup; exec \"$0\" \"$@\""])
            .arg(installed("crun"));
        command.args(["--cgroup-manager=disabled", "--root=state"]).args(args).current_dir(&self.bundle);
        command.stdin(std::process::Stdio::null());
        command
    }

    /// Writes `run.json` for a new container, and returns the command that runs it.
    fn prepare(&self, command: &[&str]) -> Command {
        let root = tempfile::tempdir_in(&self.bundle).unwrap().keep();
        let overlay =
            "mkdir upper work root; mount -t overlay -o lowerdir=../rootfs,upperdir=upper,workdir=work none root";
        try_run(Command::new("sh").args(["-ec", overlay]).current_dir(&root)).unwrap();

        let mut spec: Value = serde_json::from_slice(&fs::read(self.bundle.join("config.json")).unwrap()).unwrap();
        spec["root"] = json!({"path": root.join("root")});
        spec["linux"] = json!({"namespaces": (["pid", "ipc", "uts", "mount"].map(|kind| json!({"type": kind})))});
        let bind =
            |source, target| json!({"type": "bind", "source": source, "destination": target, "options": ["bind"]});
        let mounts = spec["mounts"].as_array_mut().unwrap();
        mounts.retain(|mount| mount["type"] != "cgroup" && mount["destination"].as_str() != self.options.volume);
        mounts.push(bind("/etc/resolv.conf".into(), "/etc/resolv.conf"));
        mounts.extend(self.options.volume.map(|target| bind(self.bundle.join("volume"), target)));

        let process = &mut spec["process"];
        let all: Vec<_> = CAPABILITIES.split_whitespace().map(|name| format!("CAP_{name}")).collect();
        process["capabilities"] = json!({"bounding": all, "effective": all, "permitted": all});
        process["terminal"] = false.into();
        process["noNewPrivileges"] = false.into();
        process["rlimits"] = json!([]);
        process["env"].as_array_mut().unwrap().extend(self.options.env.iter().map(|variable| json!(variable)));
        if !command.is_empty() {
            let entrypoint = self.image_config["Entrypoint"].as_array().into_iter().flatten().cloned();
            process["args"] = entrypoint.chain(command.iter().map(|word| json!(word))).collect();
        }
        fs::write(self.bundle.join("run.json"), spec.to_string()).unwrap();
        self.crun(&["run", "--config=run.json", NAME])
    }
}

impl Runtime for Crun<'_> {
    fn run(&mut self, command: &[&str]) -> Output {
        self.host.output(&mut self.prepare(command))
    }

    fn start(&mut self) -> SocketAddr {
        let [stdout, stderr] = ["stdout", "stderr"].map(|name| {
            fs::write(self.bundle.join(name), "").unwrap();
            File::options().append(true).open(self.bundle.join(name)).unwrap()
        });

        self.process = Some(self.prepare(&[]).stdout(stdout).stderr(stderr).spawn().unwrap());
        wait_until("the container runs", || {
            let has_exited = self.process.as_mut().unwrap().try_wait().unwrap().is_some();
            assert!(!has_exited, "{}", fs::read_to_string(self.bundle.join("stderr")).unwrap());
            try_run(&mut self.crun(&["state", NAME])).is_ok_and(|state| state.contains("running"))
        });

        // As under Docker, clients do not come from localhost.
        ([11, 0, 0, 1], self.options.port.unwrap()).into()
    }

    fn exec(&self, command: &[&str]) -> Output {
        self.host.output(self.crun(&["exec", NAME]).args(command))
    }

    fn stop(&mut self) -> Output {
        try_run(&mut self.crun(&["kill", NAME, self.image_config["StopSignal"].as_str().unwrap_or("SIGTERM")]))
            .unwrap();
        let mut process = self.process.take().unwrap();
        let code = wait_for_within(TIMEOUT, "crun exits", || process.try_wait().unwrap()).code();
        let [stdout, stderr] = ["stdout", "stderr"].map(|name| fs::read_to_string(self.bundle.join(name)).unwrap());
        Output { code, stdout, stderr }
    }
}
