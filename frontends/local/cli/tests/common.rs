//! A host of its own for each test, with `nova` installed and a simulated internet.
//!
//! ```text
//! test, nova (11.0.0.1) --veth-- "internet" (11.0.0.2): DNS, HTTP and HTTPS for HOSTS
//! ```

use std::fs::{self, File, Permissions};
use std::net::{Ipv4Addr, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nova_testkit::namespaces::{CHILD_ENV, OWN_HOST, enter_own_host, ip};
use nova_testkit::pki::dns;
use nova_testkit::programs::{installed, try_run};
use nova_testkit::{profile_dir, wait_for_within, wait_until};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::Value;

/// The address of all [`HOSTS`]. The SSRF guard treats it as public, and it exists only in the test's namespaces.
pub(crate) const UPSTREAM: Ipv4Addr = Ipv4Addr::new(11, 0, 0, 2);
/// The names that the simulated internet resolves and has a certificate for.
pub(crate) const HOSTS: [&str; 10] = [
    "api.example.com",
    "other.example.com",
    "files.example.com",
    "pypi.org",
    "files.pythonhosted.org",
    "registry.npmjs.org",
    "github.com",
    "api.github.com",
    "deb.debian.org",
    "api.openai.com",
];
/// Covers several boots under emulation on a loaded machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(300);
/// The test's directory, a bind mount that only its namespace sees.
const DIR: &str = "/mnt";
const INTERNET_NETNS: &str = "/mnt/internet/netns";
const USER: u32 = 65534;

/// The test's host.
pub(crate) struct Host {
    /// The user that runs `nova`, if not root.
    user: Option<u32>,
    _dir: tempfile::TempDir,
}

/// The result of a `nova` command.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// A file or directory of the machine that is to appear below [`DIR`].
struct Bind {
    source: File,
    target: PathBuf,
}

impl Host {
    /// Re-executes `test` in new namespaces. Returns `None` in the parent, once the child has passed.
    pub(crate) fn enter<T: Fn()>(test: &T) -> Option<Self> {
        enter_own_host(test).then(Self::new)
    }

    fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("nova-host").tempdir_in(profile_dir().join("..")).unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();

        // Other users may be unable to reach these where they are. They are opened first, because they may be below
        // the directory that is about to be covered.
        let binds = open_binds();
        mount(&["--bind"], dir.path(), DIR);
        for bind in binds {
            bind.mount();
        }

        for subdirectory in ["user/work", "internet/www"] {
            fs::create_dir_all(Path::new(DIR).join(subdirectory)).unwrap();
        }

        let host = Self { user: None, _dir: dir };
        host.start_internet();
        host
    }

    /// Runs all further commands as an ordinary user with subordinate IDs.
    pub(crate) fn rootless(mut self) -> Self {
        for file in ["/etc/subuid", "/etc/subgid"] {
            replace_file(file, "nobody:100000:65536\n");
        }

        // Distributions make it world-accessible with a udev rule, which a test machine may lack.
        mount(&["-t", "tmpfs"], Path::new("tmpfs"), "/dev/net");
        try_run(Command::new("mknod").args(["-m", "666", "/dev/net/tun", "c", "10", "200"])).unwrap();

        for dir in ["/mnt/user", "/mnt/user/work"] {
            chown(dir, Some(USER), Some(USER)).unwrap();
        }

        self.user = Some(USER);
        self
    }

    /// Re-executes this program in new namespaces, and exits with its status. Returns only in the child.
    #[allow(dead_code, reason = "used by the examples")]
    pub(crate) fn enter_program() -> Self {
        if std::env::var_os(CHILD_ENV).is_none() {
            let user_namespace = if nix::unistd::geteuid().is_root() { "" } else { "--user --map-root-user" };
            let script = format!("exec unshare {user_namespace} {OWN_HOST} \"$@\"");

            let mut command = Command::new("sh");
            command.args(["-c", &script, "sh"]).env(CHILD_ENV, "program");
            command.arg(std::env::current_exe().unwrap()).args(std::env::args_os().skip(1));
            panic!("{}", command.exec());
        }

        Self::new()
    }

    fn start_internet(&self) {
        // `ip netns` would write to /run, which takes the real root.
        File::create(INTERNET_NETNS).unwrap();
        try_run(Command::new("unshare").arg(format!("--net={INTERNET_NETNS}")).arg("true")).unwrap();

        ip(&format!("link add uplink type veth peer name eth0 netns {INTERNET_NETNS}"));
        for command in ["link set lo up", "address add 11.0.0.1/24 dev uplink", "link set uplink up"] {
            ip(command);
        }
        for command in ["link set lo up", "address add 11.0.0.2/24 dev eth0", "link set eth0 up"] {
            self.internet_ip(command);
        }

        replace_file("/etc/resolv.conf", &format!("nameserver {UPSTREAM}\n"));
        let mut ca = CertificateParams::default();
        let mut leaf = CertificateParams::default();
        let key = KeyPair::generate().unwrap();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.distinguished_name.push(DnType::CommonName, "internet CA");
        leaf.subject_alt_names = dns(&HOSTS);

        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().unwrap()).unwrap();
        let leaf = leaf.signed_by(&key, &ca).unwrap();
        for (file, text) in [("ca.pem", ca.pem()), ("cert.pem", leaf.pem()), ("key.pem", key.serialize_pem())] {
            fs::write(self.internet_dir().join(file), text).unwrap();
        }

        let mut dns = self.internet("/mnt/bin/nova-lab");
        dns.args(["dns", "--listen", &format!("{UPSTREAM}:53"), "--records", "/mnt/internet/queries.jsonl"]);
        let mut web = self.internet("/usr/bin/python3");
        web.args(["-c", include_str!("upstream.py")]).arg(self.internet_dir());

        for server in [dns.args(HOSTS.map(|host| format!("--record={host}={UPSTREAM}"))), &mut web] {
            #[expect(clippy::zombie_processes, reason = "it ends with the PID namespace")]
            server.stdout(Stdio::null()).spawn().unwrap();
        }

        wait_until("the servers listen", || [53, 443].iter().all(|port| TcpStream::connect((UPSTREAM, *port)).is_ok()));
    }

    /// Returns a command that runs in the simulated internet.
    pub(crate) fn internet(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new(installed("nsenter"));
        command.arg(format!("--net={INTERNET_NETNS}")).arg(program.as_ref());
        command
    }

    /// Runs `ip` with space-separated arguments in the simulated internet.
    pub(crate) fn internet_ip(&self, args: &str) {
        try_run(self.internet(installed("ip")).args(args.split(' '))).unwrap();
    }

    /// Returns the directory of `ca.pem`, which signs the internet's certificate, and of the files served, `www/`.
    pub(crate) fn internet_dir(&self) -> &'static Path {
        Path::new("/mnt/internet")
    }

    /// Returns the HTTP requests that have reached the internet, as `{port, method, path, headers, body}`.
    pub(crate) fn requests(&self) -> Vec<Value> {
        let log = fs::read_to_string(self.internet_dir().join("requests.jsonl")).unwrap_or_default();
        log.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Returns the DNS server's query log.
    pub(crate) fn dns_queries(&self) -> String {
        fs::read_to_string(self.internet_dir().join("queries.jsonl")).unwrap_or_default()
    }

    /// Returns the working directory of `nova` commands, inside the user's home directory.
    pub(crate) fn dir(&self) -> &'static Path {
        Path::new("/mnt/user/work")
    }

    pub(crate) fn nova_home(&self) -> &'static Path {
        Path::new("/mnt/user/.local/share/nova")
    }

    /// Returns a `nova` command. `args` is split as a shell would.
    pub(crate) fn command(&self, args: &str) -> Command {
        let mut command = self.program("/mnt/bin/nova");
        command.args(shlex::split(args).unwrap());
        command
    }

    /// Returns a command with the user, directory and environment of `nova`.
    pub(crate) fn program(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.dir()).stdin(Stdio::null()).env_clear();

        command
            .env("PATH", "/mnt/bin:/usr/bin:/bin")
            .env("NOVA_PATH", "/mnt/tools")
            .env("HOME", "/mnt/user")
            .env("NOVA_HOME", self.nova_home());

        command.env("NOVA_KERNEL", Path::new("/mnt/kernel/boot").join(kernel().file_name().unwrap()));
        // The test machine may lack KVM.
        command.env("NOVA_ALLOW_EMULATION", "1");
        // conda-forge's Git has its system file in root's cache, which other users cannot read.
        command.env("GIT_CONFIG_NOSYSTEM", "1");
        command.env("SSL_CERT_FILE", self.internet_dir().join("ca.pem"));

        if let Some(user) = self.user {
            command.uid(user).gid(user);
        }

        command
    }

    /// Runs a command to completion.
    #[track_caller]
    pub(crate) fn output(&self, command: &mut Command) -> Output {
        self.output_within(TIMEOUT, command)
    }

    #[track_caller]
    pub(crate) fn output_within(&self, timeout: Duration, command: &mut Command) -> Output {
        let files = [(); 2].map(|()| tempfile::NamedTempFile::new_in(DIR).unwrap());
        let [stdout, stderr] = files.each_ref().map(|file| file.reopen().unwrap());
        let mut child = command.stdout(stdout).stderr(stderr).spawn().unwrap();
        let status = wait_for_within(timeout, &format!("{command:?} exits"), || child.try_wait().unwrap());
        let [stdout, stderr] = files.map(|file| String::from_utf8_lossy(&fs::read(file.path()).unwrap()).into_owned());
        Output { code: status.code(), stdout, stderr }
    }

    #[track_caller]
    pub(crate) fn try_nova(&self, args: &str) -> Output {
        self.output(&mut self.command(args))
    }

    /// Runs `nova`, asserts that it succeeds and returns its standard output.
    #[track_caller]
    pub(crate) fn nova(&self, args: &str) -> String {
        let output = self.try_nova(args);
        assert_eq!(output.code, Some(0), "nova {args}\n{}{}", output.stdout, output.stderr);
        output.stdout
    }

    /// Runs `nova`, asserts that it fails and returns its standard error as one line.
    #[track_caller]
    pub(crate) fn error(&self, args: &str) -> String {
        let output = self.try_nova(args);
        assert_ne!(output.code, Some(0), "nova {args} succeeded\n{}{}", output.stdout, output.stderr);
        output.stderr.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// Runs a script as the user of `nova`, asserts that each command succeeds and returns the standard output.
    #[track_caller]
    pub(crate) fn script(&self, script: &str) -> String {
        let output = self.output(self.program("/bin/sh").args(["-exc", script]));
        assert_eq!(output.code, Some(0), "{}{}", output.stdout, output.stderr);
        output.stdout
    }

    #[track_caller]
    pub(crate) fn json(&self, args: &str) -> Value {
        serde_json::from_str(&self.nova(args)).unwrap()
    }

    /// Returns a workload's entry in `nova ps --all --json`, or `Null`.
    pub(crate) fn workload(&self, name: &str) -> Value {
        let all = self.json("ps --all --json");
        all.as_array().unwrap().iter().find(|workload| workload["name"] == name).cloned().unwrap_or_default()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = "tail -n 25 node/node.log run/supervisors/*.log run/pods/*/*.log node/shared/audit.jsonl >&2";
            let _ = Command::new("sh").args(["-c", logs]).current_dir(self.nova_home()).status();
        }
        // Mount points cannot be deleted.
        let _ = Command::new("umount").args(["--lazy", DIR]).status();
    }
}

impl Bind {
    fn open(source: &Path, relative_target: &str) -> Self {
        let source = File::open(source).unwrap_or_else(|error| panic!("{}: {error}", source.display()));
        Self { source, target: Path::new(DIR).join(relative_target) }
    }

    fn mount(self) {
        if self.source.metadata().unwrap().is_dir() {
            fs::create_dir_all(&self.target).unwrap();
        } else {
            fs::create_dir_all(self.target.parent().unwrap()).unwrap();
            File::create(&self.target).unwrap();
        }

        let source = format!("/proc/self/fd/{}", self.source.as_raw_fd());
        rustix::mount::mount_bind(source, &self.target).unwrap();
    }
}

/// Opens nova's programs, its tools and the guest kernel.
fn open_binds() -> [Bind; 5] {
    let kernel = kernel();
    let modules = kernel.ancestors().nth(2).unwrap().join("lib/modules");

    [
        Bind::open(&profile_dir(), "bin"),
        Bind::open(&installed("virtiofsd"), "tools/virtiofsd"),
        Bind::open(&installed("vhost-device-vsock"), "tools/vhost-device-vsock"),
        Bind::open(kernel.parent().unwrap(), "kernel/boot"),
        Bind::open(&modules, "kernel/lib/modules"),
    ]
}

/// Returns the guest kernel that xtask has provided.
pub(crate) fn kernel() -> PathBuf {
    let staged =
        || Some(serde_json::from_str::<Value>(&std::env::var("NOVA_STAGE").ok()?).ok()?["kernel"].as_str()?.into());
    std::env::var_os("NOVA_KERNEL").map(PathBuf::from).or_else(staged).expect("run this test with `cargo xtask test`")
}

/// Runs a script as root, and asserts that each command succeeds.
pub(crate) fn sh(script: &str) {
    try_run(Command::new("sh").args(["-ec", script])).unwrap();
}

pub(crate) fn mount(options: &[&str], source: &Path, target: &str) {
    try_run(Command::new(installed("mount")).args(options).arg(source).arg(target)).unwrap();
}

/// Replaces a system file in the test's mount namespace.
pub(crate) fn replace_file(path: &str, contents: &str) {
    let replacement = Path::new(DIR).join(path.replace('/', "-"));
    fs::write(&replacement, contents).unwrap();
    mount(&["--bind"], &replacement, path);
}
