//! Runs the example node agent, which is written in Go, on an installation. The scenarios use only installed files.

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nova_testkit::programs::combined_output;

use crate::examples::code_blocks;
use crate::source::root;

/// Ends a scenario that waits forever, as the guide's loops would.
pub(crate) const TIMEOUT_SECONDS: &str = "600";
const GUIDE_DIR: &str = "share/doc/nova-runtime/docs/node";
const GUIDES: [&str; 4] = ["protocol.md", "identity.md", "tokens.md", "kata.md"];
const SCRIPTS: &str = "tests/e2e/tests/platform";

#[test]
#[ignore = "needs root and an installation"]
fn go_agent_serves_four_users() {
    run_scenario("users.sh");
}

#[test]
#[ignore = "needs root, an installation, SPIRE and interop tools (nginx, Authlib)"]
fn identity_guide_runs() {
    run_scenario("identity.sh");
}

#[test]
#[ignore = "platform: needs SPIRE, Keycloak, MinIO and boto3"]
fn tokens_guide_runs() {
    run_scenario("tokens.sh");
}

#[test]
#[ignore = "platform: is idle for 100 seconds"]
fn go_agent_keeps_idle_streams() {
    run_scenario("idle.sh");
}

#[test]
#[ignore = "platform: needs Open vSwitch and SPIRE"]
fn go_agent_runs_behind_switch() {
    run_scenario("switch.sh");
}

#[test]
#[ignore = "platform: needs Redis"]
fn go_agent_runs_redis_cluster() {
    let dir = tempfile::tempdir().unwrap();
    prepare(&installation(), dir.path());
    let scenarios = dir.path().join("scenarios");

    let mut hosts = Command::new("unshare");
    hosts.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc", "bash"]);
    hosts.arg(scenarios.join("two-hosts.sh")).arg(scenarios.join("redis.sh"));
    hosts.arg(root().join(SCRIPTS).join("host.sh")).arg(installation()).args(["timeout", TIMEOUT_SECONDS]);
    run(&mut hosts);
}

#[test]
#[ignore = "needs an installation"]
fn documented_paths_are_installed() {
    let mut grep = Command::new("grep");
    grep.args(["-rhoE", r"/usr/(share/nova-runtime|lib/nova)/[[:alnum:]/_.-]*[[:alnum:]]", "docs"]);
    let paths = run(grep.current_dir(root()));
    assert!(paths.lines().count() > 10, "{paths}");

    let paths = paths.replace("NAME.schema", "rules.schema");
    let is_missing = |path: &&str| !installation().join(path.trim_start_matches("/usr/")).exists();
    let missing: Vec<_> = paths.lines().filter(is_missing).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

/// Writes `scenarios` and `node-agent` into `dir`. The agent is built as the guide says, from the files in `prefix`.
pub(crate) fn prepare(prefix: &Path, dir: &Path) {
    let scenarios = dir.join("scenarios");
    run(Command::new("cp").arg("-r").arg(root().join(SCRIPTS).join("scenarios")).arg(&scenarios));
    run(Command::new("cp").arg("-r").arg(root().join("tests/e2e/spire")).arg(&scenarios));

    let guides = GUIDES.map(|name| fs::read_to_string(prefix.join(GUIDE_DIR).join(name)).unwrap());
    let functions = shell_functions(&guides.concat());
    fs::write(scenarios.join("guide.sh"), &functions).unwrap();

    let relocated = functions.replace("/usr/share", &prefix.join("share").to_string_lossy());
    let build = format!("{relocated}\nbuild_the_example\ngofmt -d *.go | diff /dev/null -");
    run(Command::new("bash").args(["-eo", "pipefail", "-c", &build]).current_dir(dir));
}

/// Turns the commands of each section into a function. "Make calls" becomes `make_calls`.
fn shell_functions(guide: &str) -> String {
    let mut functions = String::new();
    for section in guide.split("\n##") {
        let (heading, text) = section.split_once('\n').unwrap();
        let name = heading.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "_");

        let commands = code_blocks(text, "sh").concat();
        if !commands.is_empty() {
            writeln!(functions, "{name}() {{\n{commands}}}").unwrap();
        }
    }

    functions
}

fn run_scenario(name: &str) {
    let dir = tempfile::tempdir().unwrap();
    prepare(&installation(), dir.path());

    let mut host = Command::new(root().join(SCRIPTS).join("host.sh"));
    host.arg(installation());
    host.args(["timeout", TIMEOUT_SECONDS, "bash"]).arg(dir.path().join("scenarios").join(name));
    run(&mut host);
}

pub(crate) fn installation() -> PathBuf {
    std::env::var_os("NOVA_INSTALLATION").expect("run this through `cargo xtask test`").into()
}

fn run(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{}", combined_output(&output));
    String::from_utf8(output.stdout).unwrap()
}
