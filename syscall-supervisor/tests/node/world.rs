//! A node whose syscall supervisor is the real program, and whose guests are this test.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_bundle::{KeyPair, SigningKey, VerifyKeys};
use nova_policy::compile::{Options, SourceText};
use nova_policy::publish::{self, Publish};
use nova_profile::{Approvers, Profile, Role};
use nova_proto::hello::{Hello, Kind};
use nova_proto::syscalls::{Answer, Call, HEAD_LEN, Plan, Question, READS_LOADERS, Start, parse_head};
use nova_testkit::until;
use serde_json::{Value, json};
use tempfile::TempDir;

const PROGRAM: &str = env!("CARGO_BIN_EXE_nova-syscall-supervisor");
/// Longer than an answer takes on a busy machine; whoever waits for it in vain fails.
const PATIENCE: Duration = Duration::from_secs(60);

/// `AUDIT_ARCH_X86_64` and calls of that architecture.
pub(crate) const X86_64: u32 = 0xc000_003e;
pub(crate) const GETPID: u32 = 39;
pub(crate) const SOCKET: u32 = 41;
pub(crate) const EXECVE: u32 = 59;
pub(crate) const SYSLOG: u32 = 103;
pub(crate) const MOUNT: u32 = 165;

pub(crate) const TOKEN: [u8; 16] = [7; 16];
pub(crate) const A: &str = "pod-a";
pub(crate) const B: &str = "pod-b";

/// The image of a workload: `a` runs as pod-a, `b` as pod-b.
pub(crate) fn image(workload: &str) -> String {
    format!("sha256:{}", workload.repeat(64))
}

struct Key {
    signing: SigningKey,
    public: VerifyKeys,
}

impl Key {
    fn new(id: &str) -> Self {
        let pair = KeyPair::es256().expect("a key");
        let mut public = VerifyKeys::default();
        public.insert(id, pair.algorithm, pair.public_pem.as_str());
        Self { signing: SigningKey::from_pem(pair.private_pem.as_bytes()).expect("a key"), public }
    }
}

pub(crate) struct World {
    dir: TempDir,
    pub(crate) running: Child,
    release: Key,
    owner: Key,
    security: Key,
}

/// What differs between tests.
#[derive(Clone, Copy, Default)]
pub(crate) struct Setting {
    pub(crate) node: &'static str,
    pub(crate) profiles: &'static str,
    pub(crate) audit: &'static str,
    pub(crate) log: Option<&'static str>,
}

impl World {
    /// Both endpoints, and no profile.
    pub(crate) fn new(setting: Setting) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        for folder in ["profiles", "guests/pod-a", "guests/pod-b"] {
            fs::create_dir_all(dir.path().join(folder)).expect("a folder");
        }
        let release = Key::new("release");
        fs::write(dir.path().join("keys.json"), release.public.to_json()).expect("written");
        let Setting { node, profiles, audit, log } = setting;
        let config = format!(
            "[node]\nid = \"node-1\"\nmode = \"dev\"\n{node}\n[endpoints]\nfile = \"endpoints.yaml\"\n\
             [profiles]\ndir = \"profiles\"\nkeys = \"keys.json\"\nserials = \"serials.json\"\n{profiles}\n\
             [guests]\nroot = \"guests\"\n[audit]\nfile = \"{}\"\n{audit}\n[admin]\nsocket = \"syscalls.sock\"\n",
            log.unwrap_or("syscalls.jsonl")
        );
        fs::write(dir.path().join("syscalls.toml"), config).expect("written");
        fs::write(dir.path().join("endpoints.yaml"), endpoints("")).expect("written");
        let running = start(&dir);
        let world = Self { dir, running, release, owner: Key::new("owner"), security: Key::new("security") };
        world.is_up();
        world
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Waits until both guests have a door.
    pub(crate) fn is_up(&self) {
        until("guests have doors", || {
            let rows = serde_json::from_slice::<Vec<Value>>(&self.ask("profiles", &["--json"]).stdout);
            rows.is_ok_and(|rows| rows.len() == 2)
        });
    }

    fn door(&self, pod: &str) -> PathBuf {
        self.path(&format!("guests/{pod}/v.sock_15010"))
    }

    /// A command of the operator.
    pub(crate) fn ask(&self, command: &str, args: &[&str]) -> Output {
        let mut asking = Command::new(PROGRAM);
        asking.arg(command).arg("--socket").arg(self.path("syscalls.sock")).args(args);
        asking.output().expect("it runs")
    }

    pub(crate) fn json(&self, command: &str, args: &[&str]) -> Value {
        let output = self.ask(command, &[["--json"].as_slice(), args].concat());
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output)))
    }

    pub(crate) fn check(&self) -> Output {
        Command::new(PROGRAM).arg("check").arg("--config").arg(self.path("syscalls.toml")).output().expect("it runs")
    }

    /// Writes the endpoints file with a change.
    pub(crate) fn endpoints(&self, more: &str) {
        fs::write(self.path("endpoints.new"), endpoints(more)).expect("written");
        fs::rename(self.path("endpoints.new"), self.path("endpoints.yaml")).expect("published");
    }

    /// A signed profile of a workload that allows these calls and the program `/bin/app`.
    pub(crate) fn signed(&self, workload: &str, serial: u64, calls: &[&str]) -> String {
        self.signed_after(None, workload, serial, calls)
    }

    /// The same, after the profile of another signed file.
    pub(crate) fn signed_after(&self, live: Option<&str>, workload: &str, serial: u64, calls: &[&str]) -> String {
        let live = live.map(|live| nova_profile::verify(live.as_bytes(), &self.release.public).expect("verified"));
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
        let profile = Profile::parse(profile.to_string().as_bytes()).expect("a profile");
        let approvals = [(Role::Owner, &self.owner, "owner"), (Role::Security, &self.security, "security")]
            .map(|(role, key, id)| nova_profile::approve(&profile, role, &key.signing, id).expect("approved"));
        let approvers = Approvers { owners: &self.owner.public, security: &self.security.public };
        nova_profile::sign(&profile, live.as_ref(), &approvals, approvers, &self.release.signing, "release")
            .expect("signed")
    }

    /// Puts a file into the profiles folder.
    pub(crate) fn publish(&self, name: &str, text: &str) {
        fs::write(self.path("new"), text).expect("written");
        fs::rename(self.path("new"), self.path("profiles").join(name)).expect("published");
    }

    /// Publishes a profile and waits until it is in force.
    pub(crate) fn approve(&self, workload: &str, serial: u64, calls: &[&str]) {
        self.publish(&format!("{workload}.json"), &self.signed(workload, serial, calls));
        until("the profile is in force", || self.serial(workload) == serial);
    }

    /// Publishes a policy bundle that revokes a profile.
    pub(crate) fn revoke(&self, serial: u64, sha256: &str) {
        let rules = format!("revoked_profiles: [\"{sha256}\"]\nrules: []\n");
        let rules = SourceText { file: "rules.yaml", text: &rules };
        let workloads = SourceText { file: "endpoints.yaml", text: &endpoints("") };
        let options = Options { node: "node-1".to_owned(), lab: true };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs();
        let how = Publish { key: &self.release.signing, key_id: "release", serial, now, expires_in: 3600 };
        let none = |name: &str| Err(io::Error::other(name.to_owned()));
        let bundle = publish::publish(rules, workloads, &options, &none, &how).expect("a bundle");
        fs::write(self.path("bundle.new"), bundle).expect("written");
        fs::rename(self.path("bundle.new"), self.path("bundle.tar.gz")).expect("published");
    }

    /// The serial of the profile in force.
    pub(crate) fn serial(&self, workload: &str) -> Value {
        self.profile(workload)["serial"].clone()
    }

    /// Its hash.
    pub(crate) fn sha256(&self, workload: &str) -> String {
        self.profile(workload)["sha256"].as_str().expect("a hash").to_owned()
    }

    fn profile(&self, workload: &str) -> Value {
        let rows = self.json("profiles", &[]);
        let row = rows.as_array().expect("rows").iter().find(|row| row["workload"] == workload).expect("a row").clone();
        row["profile"].clone()
    }

    /// Lines of the log that hold all of these texts.
    pub(crate) fn lines(&self, texts: &[&str]) -> Vec<Value> {
        let log = fs::read_to_string(self.path("syscalls.jsonl")).unwrap_or_default();
        let lines = log.lines().filter(|line| texts.iter().all(|text| line.contains(text)));
        lines.filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Waits for such a line.
    pub(crate) fn line(&self, texts: &[&str]) -> Value {
        until(&format!("a line with {texts:?}"), || !self.lines(texts).is_empty());
        self.lines(texts).remove(0)
    }

    /// Kills it without a word, and starts it again.
    pub(crate) fn restart(&mut self) {
        self.kill();
        self.running = start(&self.dir);
        self.is_up();
    }

    fn kill(&mut self) {
        let _ = self.running.kill();
        let _ = self.running.wait();
    }

    pub(crate) fn guest(&self, pod: &str) -> Guest {
        self.guest_with(pod, TOKEN, Kind::Syscalls)
    }

    pub(crate) fn guest_with(&self, pod: &str, token: [u8; 16], kind: Kind) -> Guest {
        let mut connected = None;
        until("there is a door", || {
            connected = UnixStream::connect(self.door(pod)).ok();
            connected.is_some()
        });
        let mut stream = connected.expect("a connection");
        stream.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        let hello = Hello { kind, framed: false, token, target: String::new() }.encode().expect("a hello");
        // Somebody who is no guest may be turned away before.
        let _ = stream.write_all(&hello);
        Guest { stream, next: 0 }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.kill();
    }
}

fn start(dir: &TempDir) -> Child {
    let errors = File::options().create(true).append(true).open(dir.path().join("errors")).expect("a file");
    let mut command = Command::new(PROGRAM);
    command.arg("run").arg("--config").arg(dir.path().join("syscalls.toml")).stdout(Stdio::null()).stderr(errors);
    command.spawn().expect("it runs")
}

/// `more` stands in the row of pod-b.
fn endpoints(more: &str) -> String {
    let row = |workload: &str, address: u8, backend: &str| {
        format!(
            "  - workload_id: {workload}\n    tenant: t\n    pod_uid: pod-{workload}\n    workload_ip: 127.0.0.{address}\n    \
             image: \"{}\"\n    backend: {{hybrid: {{file: v.sock, half_close: true{backend}}}}}\n    boot_token: \"{}\"\n",
            image(workload),
            "07".repeat(16)
        )
    };
    format!("endpoints:\n{}{}", row("a", 21, ""), row("b", 22, more))
}

pub(crate) fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[output.stdout.as_slice(), &output.stderr].concat()).into_owned()
}

/// One connection of a guest.
pub(crate) struct Guest {
    pub(crate) stream: UnixStream,
    next: u64,
}

impl Guest {
    /// What a call fails with; 0: it goes on.
    pub(crate) fn call(&mut self, number: u32) -> u16 {
        self.try_call(number, None).expect("an answer")
    }

    /// The same for a program that is started.
    pub(crate) fn start(&mut self, start: Start) -> u16 {
        self.try_call(EXECVE, Some(start)).expect("an answer")
    }

    pub(crate) fn try_call(&mut self, number: u32, start: Option<Start>) -> io::Result<u16> {
        let question = self.question(number, start);
        match self.ask(&question)? {
            Answer::Verdict { id, errno } if id == self.next => Ok(errno),
            other => panic!("not the verdict: {other:?}"),
        }
    }

    pub(crate) fn question(&mut self, number: u32, start: Option<Start>) -> Question {
        self.next += 1;
        Question::Call(Call { id: self.next, thread: 1, arch: X86_64, number, registers: [2, 1, 0, 0, 0, 0], start })
    }

    /// Under which filter a program starts, or why it must not.
    pub(crate) fn plan(&mut self) -> Result<Plan, String> {
        match self.ask(&Question::Start { id: 5, arch: X86_64 }).expect("an answer") {
            Answer::Plan { id: 5, plan } => Ok(plan),
            Answer::NoPlan { id: 5, why } => Err(why),
            other => panic!("no plan: {other:?}"),
        }
    }

    pub(crate) fn ask(&mut self, question: &Question) -> io::Result<Answer> {
        self.stream.write_all(&question.encode())?;
        self.answer()
    }

    /// The next answer to a question.
    pub(crate) fn answer(&mut self) -> io::Result<Answer> {
        loop {
            let mut head = [0; HEAD_LEN];
            self.stream.read_exact(&mut head)?;
            let mut message = vec![0; parse_head(head).expect("a head")];
            self.stream.read_exact(&mut message)?;
            let answer = Answer::decode(&message).expect("an answer");
            if answer != READS_LOADERS {
                return Ok(answer);
            }
        }
    }

    /// Whether the node ends the connection, whatever it says before.
    pub(crate) fn is_closed(&mut self) -> bool {
        let ended = self.stream.read_to_end(&mut Vec::new());
        ended.map_or_else(|error| error.kind() == io::ErrorKind::ConnectionReset, |_| true)
    }
}
