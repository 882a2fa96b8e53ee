//! Runs the commands of docs/local/agents.md as an ordinary user, with Codex from npm and aider from PyPI.

use std::fs;
use std::process::Command;

use nova_testkit::oci::{Image, Layer, busybox};
use nova_testkit::programs::{package_dir, try_run};
use nova_testkit::workspace_root;

use crate::common::{Host, mount};
use crate::tutorial::load;

const API_KEY: &str = "made-up-api-key";
const CODEX_DIR: &str = "node_modules/@openai/codex-linux-x64/vendor/x86_64-unknown-linux-musl";
/// Runs aider in a container, with its packages and Python from the host. Under emulation, its imports take minutes.
const PRELUDE: &str = r#"cd ~/project
nova() {
    case $* in
    run*aider*)
        shift
        command nova run --isolation container -v /mnt/aider:/aider:ro -v /usr/bin:/usr/bin:ro \
            -v /usr/lib:/usr/lib:ro -v /etc/alternatives:/etc/alternatives:ro "$@" ;;
    *) command nova "$@" ;;
    esac
}
"#;

#[test]
#[ignore = "agents: needs root, QEMU, crun, Git, Codex and aider"]
fn agents_guide_runs() {
    let Some(host) = Host::enter(&agents_guide_runs).map(Host::rootless) else { return };
    install_servers(&host);
    load(&host, "codex:latest", &codex_image());
    load(&host, "aider:latest", &aider_image());
    create_project(&host);

    let page = fs::read_to_string(workspace_root().join("docs/local/agents.md")).unwrap();
    for script in page.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix("sh\n")) {
        shell(&host, script);
    }

    assert_eq!(shell(&host, "cat NOTES.md README.md"), "noted\nempty\n");
    assert_eq!(shell(&host, "git show nova/more:NOTES.md nova/docs:README.md"), "noted\nnoted\ndescribed\n");

    let login = host.nova("run --rm -v codex-home:/home codex cat /home/auth.json");
    assert!(login.contains("nova_credential_openai-api-key") && !login.contains(API_KEY), "{login}");

    for request in host.requests().iter().filter(|request| request["headers"]["host"] == "api.openai.com") {
        assert_eq!(request["headers"]["authorization"], format!("Bearer {API_KEY}"));
    }
}

fn shell(host: &Host, script: &str) -> String {
    let mut command = host.program("/bin/bash");
    command.args(["-ec", &format!("{PRELUDE}{script}")]).env("OPENAI_API_KEY", API_KEY);

    let output = host.output(&mut command);
    println!("$ {script}{}{}", output.stdout, output.stderr);
    assert_eq!(output.code, Some(0));
    output.stdout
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

/// Has the native programs of the npm package, without the Node.js script that starts them.
fn codex_image() -> Image {
    let vendor = package_dir("codex").join(CODEX_DIR);
    let layer = Layer::new()
        .copy(vendor.join("bin/codex"), "usr/bin/codex")
        .copy(vendor.join("codex-resources/bwrap"), "usr/bin/bwrap")
        .program("/usr/bin/git")
        .program("/usr/lib/git-core/git-remote-https");
    busybox().layer(layer)
}

fn aider_image() -> Image {
    fs::create_dir("/mnt/aider").unwrap();
    mount(&["--bind"], &package_dir("aider"), "/mnt/aider");

    let layer = Layer::new().symlink("lib", "usr/lib").symlink("lib64", "usr/lib/x86_64-linux-gnu").file(
        "bin/aider",
        0o755,
        "#!/bin/sh\nPYTHONPATH=/aider exec /usr/bin/python3 -m aider \"$@\"\n",
    );
    busybox().layer(layer)
}
