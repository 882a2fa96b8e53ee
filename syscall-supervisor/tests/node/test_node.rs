//! Test fixture that runs the real syscall supervisor and simulates its guests.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use nova_profile::{ApproverKeys, Profile, Role};
use nova_proto::frame::Framing;
use nova_proto::hello::{Hello, HelloKind};
use nova_proto::ids::ImageDigest;
use nova_proto::syscalls::{
    ExecTarget, HEADER_LEN, LOADER_SUPPORTED, LaunchPlan, PendingCall, SyscallRequest, SyscallResponse, parse_header,
};
use nova_testkit::bundles::{Signer, write_atomic};
use nova_testkit::programs::{KillOnDrop, combined_output};
use nova_testkit::{TIMEOUT, wait_for, wait_until};
use serde_json::{Value, json};
use tempfile::TempDir;

const PROGRAM: &str = env!("CARGO_BIN_EXE_nova-syscall-supervisor");
/// `AUDIT_ARCH_X86_64`, followed by syscall numbers for that architecture.
pub(crate) const X86_64: u32 = 0xc000_003e;
pub(crate) const GETPID: u32 = 39;
pub(crate) const SOCKET: u32 = 41;
pub(crate) const EXECVE: u32 = 59;
pub(crate) const SYSLOG: u32 = 103;
pub(crate) const MOUNT: u32 = 165;

pub(crate) const EPERM: u16 = 1;
pub(crate) const TOKEN: [u8; 16] = [7; 16];
pub(crate) const POD_A: &str = "pod-a";
pub(crate) const POD_B: &str = "pod-b";

/// Returns the image digest of `workload`. Workload `a` runs as `pod-a` and `b` as `pod-b`.
pub(crate) fn image(workload: &str) -> String {
    format!("sha256:{}", workload.repeat(64))
}

pub(crate) struct TestNode {
    pub(crate) process: KillOnDrop,
    dir: TempDir,
    release: Signer,
    owner: Signer,
    security: Signer,
}

/// Extra TOML for the configuration sections of the same name, and an optional audit log path.
#[derive(Clone, Copy, Default)]
pub(crate) struct NodeOptions {
    pub(crate) node: &'static str,
    pub(crate) profiles: &'static str,
    pub(crate) recording: &'static str,
    pub(crate) audit: &'static str,
    pub(crate) log: Option<&'static str>,
    pub(crate) metrics_port: Option<u16>,
}

impl TestNode {
    /// Starts a supervisor with two endpoints and no profiles.
    pub(crate) fn new(options: NodeOptions) -> Self {
        let dir = tempfile::tempdir().unwrap();
        for subdir in ["profiles", "recordings", "guests/pod-a", "guests/pod-b"] {
            fs::create_dir_all(dir.path().join(subdir)).unwrap();
        }

        let release = Signer::new("release");
        fs::write(dir.path().join("keys.json"), release.public.to_json()).unwrap();

        let NodeOptions { node, profiles, recording, audit, log, metrics_port } = options;
        let metrics =
            metrics_port.map(|port| format!("[metrics]\nlisten = \"127.0.0.1:{port}\"\n")).unwrap_or_default();
        let config = format!(
            "[node]\nid = \"node-1\"\nmode = \"dev\"\n{node}\n[endpoints]\nfile = \"endpoints.yaml\"\n\
             [profiles]\ndir = \"profiles\"\nkeys = \"keys.json\"\nserials = \"serials.json\"\n{profiles}\n\
             [recording]\n{recording}\n[guests]\nroot = \"guests\"\n[audit]\nfile = \"{}\"\n{audit}\n[admin]\nsocket = \"syscalls.sock\"\n{metrics}",
            log.unwrap_or("syscalls.jsonl")
        );

        fs::write(dir.path().join("syscalls.toml"), config).unwrap();
        fs::write(dir.path().join("endpoints.yaml"), endpoints_yaml("")).unwrap();
        let process = spawn_supervisor(&dir);
        let test_node = Self { dir, process, release, owner: Signer::new("owner"), security: Signer::new("security") };
        test_node.wait_ready();
        test_node
    }

    /// Like [`Self::new`], with an active profile for workload `a` that allows `getpid`.
    pub(crate) fn allowing_getpid(options: NodeOptions) -> Self {
        let node = Self::new(options);
        node.approve("a", 1, &["getpid"]);
        node
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Waits until the supervisor lists both endpoints.
    pub(crate) fn wait_ready(&self) {
        wait_until("both endpoints to be listed", || {
            let rows = serde_json::from_slice::<Vec<Value>>(&self.admin("profiles", &["--json"]).stdout);
            rows.is_ok_and(|rows| rows.len() == 2)
        });
    }

    /// Runs a CLI subcommand against the admin socket.
    pub(crate) fn admin(&self, command: &str, args: &[&str]) -> Output {
        let mut cli = Command::new(PROGRAM);
        cli.arg(command).arg("--socket").arg(self.path("syscalls.sock")).args(args);
        cli.output().unwrap()
    }

    /// Returns the stdout and stderr of a CLI subcommand.
    pub(crate) fn admin_text(&self, command: &str) -> String {
        combined_output(&self.admin(command, &[]))
    }

    pub(crate) fn wait_until_reported(&self, text: &str) {
        wait_until(&format!("`ready` to report {text:?}"), || self.admin_text("ready").contains(text));
    }

    pub(crate) fn admin_json(&self, command: &str, args: &[&str]) -> Value {
        let output = self.admin(command, &[["--json"].as_slice(), args].concat());
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", combined_output(&output)))
    }

    pub(crate) fn check(&self) -> Output {
        Command::new(PROGRAM).arg("check").arg("--config").arg(self.path("syscalls.toml")).output().unwrap()
    }

    /// Rewrites the endpoints file, appending `extra` to the backend of `pod-b`.
    pub(crate) fn write_endpoints(&self, extra: &str) {
        write_atomic(&self.path("endpoints.yaml"), endpoints_yaml(extra).as_bytes());
    }

    /// Rewrites the endpoints file so that `pod-b` asks to be recorded.
    pub(crate) fn record_pod_b(&self) {
        let text = endpoints_yaml("") + "    guest: {image: app, record_syscalls: true}\n";
        write_atomic(&self.path("endpoints.yaml"), text.as_bytes());
    }

    /// Rewrites the endpoints file so that the containers of `pod-b` have their own profiles.
    pub(crate) fn give_pod_b_containers(&self) {
        let text = endpoints_yaml("").replace(&format!("image_digest: \"{}\"", image("b")), "container_profiles: true");
        write_atomic(&self.path("endpoints.yaml"), text.as_bytes());
    }

    /// Like [`Self::give_pod_b_containers`], and asks to record the images that [`image`] returns for `digits`.
    pub(crate) fn record_containers_of_pod_b(&self, digits: &[&str]) {
        let images: Vec<_> = digits.iter().map(|digit| image(digit)).collect();
        let keys = format!("container_profiles: true\n    recorded_images: {images:?}");
        let text = endpoints_yaml("").replace(&format!("image_digest: \"{}\"", image("b")), &keys);
        write_atomic(&self.path("endpoints.yaml"), text.as_bytes());
    }

    /// Like [`Self::signed_profile`], for the image that [`image`] returns for `digit`.
    pub(crate) fn signed_profile_for_image(&self, workload: &str, digit: &str, calls: &[&str]) -> String {
        let signed = self.signed_profile(workload, 1, calls);
        let profile = nova_profile::verify(signed.as_bytes(), &self.release.public).unwrap().profile;
        let profile = Profile { image: ImageDigest::new(image(digit)).unwrap(), ..profile };
        nova_profile::sign_without_approvals(&profile, &self.release.signing, "release").unwrap()
    }

    /// Returns a signed profile for `workload` that allows `calls` and executing `/bin/app`.
    pub(crate) fn signed_profile(&self, workload: &str, serial: u64, calls: &[&str]) -> String {
        self.signed_profile_after(None, workload, serial, calls)
    }

    /// Like [`Self::signed_profile`], but derived from the signed profile `previous`.
    pub(crate) fn signed_profile_after(
        &self,
        previous: Option<&str>,
        workload: &str,
        serial: u64,
        calls: &[&str],
    ) -> String {
        let previous =
            previous.map(|previous| nova_profile::verify(previous.as_bytes(), &self.release.public).unwrap());
        let names: Vec<&str> = calls.iter().copied().chain(["execve"]).collect();
        let profile = json!({
            "version": 1, "tenant": "t", "workload": workload, "image": image(workload), "serial": serial,
            "seccomp": {
                "defaultAction": "SCMP_ACT_ERRNO",
                "architectures": ["SCMP_ARCH_X86_64"],
                "syscalls": [{"names": names, "action": "SCMP_ACT_ALLOW"}],
            },
            "nova": {"programs": [{"path": "/bin/app", "sha256": "09".repeat(32)}], "execute": ["/bin"]},
        });

        let profile = Profile::parse(profile.to_string().as_bytes()).unwrap();
        let approvals = [(Role::Owner, &self.owner, "owner"), (Role::Security, &self.security, "security")]
            .map(|(role, key, id)| nova_profile::approve(&profile, role, &key.signing, id).unwrap());
        let approvers = ApproverKeys { owners: &self.owner.public, security: &self.security.public };
        nova_profile::sign(&profile, previous.as_ref(), &approvals, approvers, &self.release.signing, "release")
            .unwrap()
    }

    /// Atomically writes a file to the profiles directory.
    pub(crate) fn publish(&self, name: &str, text: &str) {
        fs::write(self.path("new"), text).unwrap();
        fs::rename(self.path("new"), self.path("profiles").join(name)).unwrap();
    }

    /// Publishes a profile and waits until it is active.
    pub(crate) fn approve(&self, workload: &str, serial: u64, calls: &[&str]) {
        self.publish(&format!("{workload}.json"), &self.signed_profile(workload, serial, calls));
        wait_until("the profile to be active", || self.serial(workload) == serial);
    }

    /// Publishes a policy bundle that revokes the profile with hash `sha256`.
    pub(crate) fn revoke(&self, serial: u64, sha256: &str) {
        let rules = format!("revoked_profiles: [\"{sha256}\"]\nrules: []\n");
        write_atomic(&self.path("bundle.tar.gz"), &self.release.bundle(serial, &rules, &endpoints_yaml("")));
    }

    /// Returns the serial of the active profile, or null if there is none.
    pub(crate) fn serial(&self, workload: &str) -> Value {
        self.profile(workload)["serial"].clone()
    }

    /// Returns the hash of the active profile.
    pub(crate) fn sha256(&self, workload: &str) -> String {
        self.profile(workload)["sha256"].as_str().unwrap().to_owned()
    }

    fn profile(&self, workload: &str) -> Value {
        let rows = self.admin_json("profiles", &[]);
        let row = rows.as_array().unwrap().iter().find(|row| row["workload"] == workload).unwrap().clone();
        row["profile"].clone()
    }

    /// Returns the audit records that contain all of `needles`.
    pub(crate) fn audit_records(&self, needles: &[&str]) -> Vec<Value> {
        let log = fs::read_to_string(self.path("syscalls.jsonl")).unwrap_or_default();
        let lines = log.lines().filter(|line| needles.iter().all(|text| line.contains(text)));
        lines.filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Waits for an audit record that contains all of `needles`.
    pub(crate) fn wait_for_record(&self, needles: &[&str]) -> Value {
        wait_for(&format!("an audit record with {needles:?}"), || self.audit_records(needles).into_iter().next())
    }

    /// Kills the supervisor with SIGKILL and starts it again.
    pub(crate) fn restart(&mut self) {
        self.process.0.kill().unwrap();
        self.process.0.wait().unwrap();
        self.process = spawn_supervisor(&self.dir);
        self.wait_ready();
    }

    pub(crate) fn connect_guest(&self, pod: &str) -> Guest {
        self.connect_guest_with(pod, TOKEN, HelloKind::Syscalls)
    }

    pub(crate) fn connect_guest_with(&self, pod: &str, token: [u8; 16], kind: HelloKind) -> Guest {
        let path = self.path(&format!("guests/{pod}/v.sock_15010"));
        let mut stream = wait_for("the guest socket to accept connections", || UnixStream::connect(&path).ok());
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let hello = Hello { kind, framing: Framing::Raw, token, target: String::new() }.encode().unwrap();
        // The supervisor may close the connection of an unauthorized peer before the hello is written.
        let _ = stream.write_all(&hello);
        Guest { stream, image: None, last_id: 0 }
    }
}

fn spawn_supervisor(dir: &TempDir) -> KillOnDrop {
    let stderr = File::options().create(true).append(true).open(dir.path().join("errors")).unwrap();
    let mut command = Command::new(PROGRAM);
    command.arg("run").arg("--config").arg(dir.path().join("syscalls.toml")).stdout(Stdio::null()).stderr(stderr);
    KillOnDrop(command.env("RUST_LOG", "trace").env("NOVA_LOG_FORMAT", "json").spawn().unwrap())
}

/// Renders the endpoints file, appending `extra` to the backend of `pod-b`.
fn endpoints_yaml(extra: &str) -> String {
    let row = |workload: &str, address: u8, backend: &str| {
        format!(
            "  - workload_id: {workload}\n    tenant: t\n    pod_uid: pod-{workload}\n    workload_ip: 127.0.0.{address}\n    \
             image_digest: \"{}\"\n    backend: {{hybrid: {{file: v.sock, half_close: true{backend}}}}}\n    boot_token: \"{}\"\n",
            image(workload),
            "07".repeat(16)
        )
    };
    format!("endpoints:\n{}{}", row("a", 21, ""), row("b", 22, extra))
}

/// A simulated guest's connection to the supervisor.
pub(crate) struct Guest {
    pub(crate) stream: UnixStream,
    /// The image that requests name.
    pub(crate) image: Option<ImageDigest>,
    last_id: u64,
}

impl Guest {
    /// Requests a verdict for a syscall. Returns the errno, or 0 if the syscall is allowed.
    pub(crate) fn syscall(&mut self, number: u32) -> u16 {
        self.try_syscall(number, None).unwrap()
    }

    /// Like [`Self::syscall`], for an `execve`.
    pub(crate) fn exec(&mut self, start: ExecTarget) -> u16 {
        self.try_syscall(EXECVE, Some(start)).unwrap()
    }

    pub(crate) fn try_syscall(&mut self, number: u32, target: Option<ExecTarget>) -> io::Result<u16> {
        let request = self.syscall_request(number, target);
        match self.round_trip(&request)? {
            SyscallResponse::Verdict { id, errno } if id == self.last_id => Ok(errno),
            other => panic!("expected a verdict: {other:?}"),
        }
    }

    pub(crate) fn syscall_request(&mut self, number: u32, target: Option<ExecTarget>) -> SyscallRequest {
        self.last_id += 1;
        let registers = [2, 1, 0, 0, 0, 0];
        SyscallRequest::Call(PendingCall { id: self.last_id, thread: 1, arch: X86_64, number, registers, exec: target })
    }

    /// Requests the launch plan. Returns the supervisor's reason if the launch is denied.
    pub(crate) fn plan(&mut self) -> Result<LaunchPlan, String> {
        match self.round_trip(&SyscallRequest::Start { id: 5, arch: X86_64 }).unwrap() {
            SyscallResponse::Plan { id: 5, plan } => Ok(plan),
            SyscallResponse::NoPlan { id: 5, reason } => Err(reason),
            other => panic!("expected a launch plan: {other:?}"),
        }
    }

    pub(crate) fn round_trip(&mut self, request: &SyscallRequest) -> io::Result<SyscallResponse> {
        self.stream.write_all(&request.encode_for(self.image.as_ref()))?;
        self.read_response()
    }

    /// Reads the next response, skipping the loader capability message.
    pub(crate) fn read_response(&mut self) -> io::Result<SyscallResponse> {
        loop {
            let mut head = [0; HEADER_LEN];
            self.stream.read_exact(&mut head)?;
            let mut message = vec![0; parse_header(head).unwrap()];
            self.stream.read_exact(&mut message)?;

            let response = SyscallResponse::decode(&message).unwrap();
            if response != LOADER_SUPPORTED {
                return Ok(response);
            }
        }
    }

    /// Reads to EOF and returns whether the supervisor closed or reset the connection.
    pub(crate) fn is_closed(&mut self) -> bool {
        let result = self.stream.read_to_end(&mut Vec::new());
        result.map_or_else(|error| error.kind() == io::ErrorKind::ConnectionReset, |_| true)
    }
}
