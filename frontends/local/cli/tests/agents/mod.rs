//! Runs every block of docs/local/agents.md as an ordinary user, with Codex from npm and aider from PyPI.
//!
//! The images `node:22` and `python:3.12` are stand-ins with the host's programs, and the servers are simulated.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nova_testkit::oci::{Image, Layer, busybox};
use nova_testkit::programs::{installed, package_dir, try_run};
use nova_testkit::{wait_until_within, workspace_root};
use serde_json::{Value, json};

use crate::common::{Host, TIMEOUT, mount};
use crate::tutorial::load;

const API_KEY: &str = "made-up-api-key";
/// Under emulation, npm takes minutes to unpack Codex.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(1500);
/// Follows the guide's advice for a host without KVM. The stand-in for `python:3.12` also needs the host's files.
const WITHOUT_KVM: &str = r#"
nova() {
    case $* in
    run*python:3.12*)
        shift
        command nova run --isolation container -v /mnt/aider:/aider:ro -v /usr/bin:/usr/bin:ro \
            -v /usr/lib:/usr/lib:ro -v /etc/alternatives:/etc/alternatives:ro "$@" ;;
    run*) shift; command nova run --isolation container "$@" ;;
    *) command nova "$@" ;;
    esac
}
"#;

#[test]
#[ignore = "agents: needs root, QEMU, Git, npm and Codex"]
fn agents_guide_runs_in_microvm() {
    let Some(host) = Host::enter(&agents_guide_runs_in_microvm).map(Host::rootless) else { return };
    set_up(&host);

    let [task, _, review, merge, ..] = &blocks()[..] else { panic!("the guide has too few blocks") };
    shell(&host, task);
    assert!(shell(&host, review).contains("+noted"));
    shell(&host, merge);

    assert_eq!(shell(&host, "cat NOTES.md"), "noted\n");
    assert_key_was_injected(&host);
}

#[test]
#[ignore = "agents: needs root, crun, Git, tmux, npm, Codex and aider"]
fn agents_guide_runs_without_kvm() {
    let Some(host) = Host::enter(&agents_guide_runs_without_kvm).map(Host::rootless) else { return };
    set_up(&host);
    load(&host, "python:3.12", &python_image());

    let [_, task, review, merge, chat, attach, restart, others @ ..] = &blocks()[..] else {
        panic!("the guide has too few blocks")
    };
    for block in [task, review, merge] {
        shell(&host, block);
    }
    assert_eq!(shell(&host, "cat NOTES.md"), "noted\nunsandboxed\n");

    open_codex_and_hang_up(&host, "run", chat);
    open_codex_and_hang_up(&host, "attach", attach);
    host.nova("stop chat");
    open_codex_and_hang_up(&host, "start", restart);

    let login = host.nova("exec chat cat /root/.codex/auth.json");
    assert!(login.contains("nova_credential_openai-api-key") && !login.contains(API_KEY), "{login}");

    for block in others {
        shell(&host, &format!("{WITHOUT_KVM}{block}"));
    }
    assert_eq!(shell(&host, "cat README.md; git show nova/docs:README.md"), "empty\ndescribed\n");
    assert_key_was_injected(&host);
}

fn set_up(host: &Host) {
    install_servers(host);
    publish_codex(&host.internet_dir().join("www"));
    load(host, "node:22", &node_image());
    create_project(host);
}

/// Returns the guide's code blocks, all of which must be scripts.
fn blocks() -> Vec<String> {
    let page = fs::read_to_string(workspace_root().join("docs/local/agents.md")).unwrap();
    let blocks = page.split("```").skip(1).step_by(2);
    blocks.map(|block| block.strip_prefix("sh\n").expect(block).to_owned()).collect()
}

fn shell(host: &Host, script: &str) -> String {
    let mut command = host.program("/bin/bash");
    command.args(["-ec", script]).current_dir("/mnt/user/project").env("OPENAI_API_KEY", API_KEY);

    let output = host.output_within(BLOCK_TIMEOUT, &mut command);
    println!("$ {script}{}{}", output.stdout, output.stderr);
    assert_eq!(output.code, Some(0));
    output.stdout
}

/// Runs a block in a new terminal, and closes that once Codex has drawn its screen.
fn open_codex_and_hang_up(host: &Host, terminal: &str, block: &str) {
    fs::write("/mnt/block.sh", format!("{WITHOUT_KVM}{block}")).unwrap();
    let tmux = format!("SHELL=/bin/sh tmux -S ~/{terminal}.sock");
    shell(host, &format!("{tmux} new-session -d 'bash /mnt/block.sh; cat'"));

    let mut previous = String::new();
    wait_until_within(TIMEOUT, block, || {
        let screen = host.script(&format!("{tmux} capture-pane -p"));
        if screen != previous {
            println!("{}", screen.trim_end());
        }

        previous = screen;
        previous.contains("Codex")
    });

    host.script(&format!("{tmux} kill-server"));
}

fn assert_key_was_injected(host: &Host) {
    for request in host.requests().iter().filter(|request| request["headers"]["host"] == "api.openai.com") {
        assert_eq!(request["headers"]["authorization"], format!("Bearer {API_KEY}"));
    }
}

fn install_servers(host: &Host) {
    let www = host.internet_dir().join("www");
    fs::create_dir_all(www.join("v1/chat")).unwrap();
    for path in ["v1/responses.cgi", "v1/chat/completions.cgi"] {
        fs::write(www.join(path), include_str!("model.py")).unwrap();
    }

    try_run(Command::new("git").args(["init", "--bare"]).arg(www.join("acme/private.git"))).unwrap();
}

fn create_project(host: &Host) {
    try_run(host.program("git").args(["init", "/mnt/user/project"])).unwrap();
    shell(
        host,
        "git config --global user.name test; git config --global user.email test@example.com
         echo empty > README.md; git add .; git commit -m Start
         echo made-up-token > ~/github-token",
    );
}

/// Serves the installed packages as npm's registry does. The native one is a further version of the same package.
fn publish_codex(www: &Path) {
    let packages = package_dir("codex").join("node_modules/@openai");
    let mut document = json!({"name": "@openai/codex"});

    for (name, tag) in [("codex", "latest"), ("codex-linux-x64", "linux-x64")] {
        // Without compression, which an emulated guest would take long to undo.
        let mut tar = Command::new("tar");
        tar.arg("-cf").arg(www.join(format!("{name}.tgz"))).arg("-C").arg(&packages).args(["--exclude=voice", name]);
        try_run(&mut tar).unwrap();

        let manifest = fs::read(packages.join(name).join("package.json")).unwrap();
        let mut manifest: Value = serde_json::from_slice(&manifest).unwrap();
        manifest["dist"] = json!({"tarball": format!("https://registry.npmjs.org/{name}.tgz")});

        let version = manifest["version"].as_str().unwrap().to_owned();
        document["dist-tags"][tag] = json!(version);
        document["versions"][version] = manifest;
    }

    fs::create_dir(www.join("@openai")).unwrap();
    fs::write(www.join("@openai/codex"), document.to_string()).unwrap();
}

fn node_image() -> Image {
    let npx = installed("npx").canonicalize().unwrap();
    let npm_dir = npx.ancestors().nth(2).unwrap();
    // Debian keeps the dependencies of npm and Node.js beside npm.
    let modules = if npm_dir.starts_with("/usr/share/nodejs") { npm_dir.parent().unwrap() } else { npm_dir };

    let layer = Layer::new()
        .program("node")
        .copy(modules, modules.to_str().unwrap().trim_start_matches('/'))
        .symlink("usr/bin/npx", npx.to_str().unwrap())
        .symlink("usr/bin/env", "/bin/env")
        .program("/usr/bin/printenv")
        .program("/usr/bin/git")
        .program("/usr/lib/git-core/git-remote-https");
    busybox().layer(layer)
}

/// Already has aider, so pip finds nothing to download.
fn python_image() -> Image {
    fs::create_dir("/mnt/aider").unwrap();
    mount(&["--bind"], &package_dir("aider"), "/mnt/aider");

    let layer = Layer::new().symlink("lib", "usr/lib").symlink("lib64", "usr/lib/x86_64-linux-gnu").file(
        "bin/aider",
        0o755,
        "#!/bin/sh\nexec /usr/bin/python3 -m aider \"$@\"\n",
    );
    busybox().layer(layer).env("PYTHONPATH=/aider").env("PIP_BREAK_SYSTEM_PACKAGES=1")
}
