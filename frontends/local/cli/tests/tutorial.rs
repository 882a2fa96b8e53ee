//! Runs the commands of the pages in docs/local, and compares their output with the pages.

use std::fs;
use std::path::Path;

use nova_testkit::oci::{Image, Layer, busybox};
use nova_testkit::{wait_until_within, workspace_root};
use serde_json::json;

use crate::common::{Host, TIMEOUT, mount};

/// Replaces microVMs with containers, which start faster, and `ID` with the latest denial.
const PRELUDE: &str = r#"exec 2>&1
nova() {
    case $* in
    run*) shift; command nova run --isolation container "$@" ;;
    *\ ID) command nova ${@%ID} $(command nova observe --denied --tail 1 | awk 'END { print $1 }') ;;
    *) command nova "$@" ;;
    esac
}
"#;
/// The test's user has no login session, and may lack FUSE and cgroups.
const BUILDER_SETTINGS: &str = "mkdir ~/run; export XDG_RUNTIME_DIR=~/run STORAGE_DRIVER=vfs BUILDAH_ISOLATION=chroot";

#[test]
#[ignore = "needs root and nova tools"]
fn getting_started_runs() {
    let Some(host) = Host::enter(&getting_started_runs) else { return };
    let roots = host.internet_dir().join("ca.pem");
    let curl = Layer::new().program("curl").copy(roots, "etc/ssl/certs/ca-certificates.crt");
    load(&host, "buildpack-deps:curl", &busybox().layer(curl));
    let config = "user nobody nogroup; daemon off; pid /tmp/nginx.pid; events {}
                  http { access_log off; server { listen 80; return 200; } }";
    let nginx = Layer::new().program("nginx").file("etc/nginx/nginx.conf", 0o644, config).dir("var/lib/nginx", 0o755);
    let nginx = busybox().layer(nginx).config("Cmd", json!(["nginx"])).config("ExposedPorts", json!({"80/tcp": {}}));
    load(&host, "nginx:latest", &nginx);

    follow(&host, &read_page("tutorial.md"));

    let requests = host.requests();
    let request = requests.iter().find(|request| request["path"] == "/user").unwrap();
    assert_eq!(request["headers"]["authorization"], "Bearer replace-with-your-token");
}

#[test]
#[ignore = "needs root and nova tools"]
fn runs_image_from_buildah() {
    let Some(host) = Host::enter(&runs_image_from_buildah).map(Host::rootless) else { return };
    build_and_connect(&host, "buildah");
}

#[test]
#[ignore = "images: needs root, crun and Podman"]
fn runs_image_from_podman() {
    let Some(host) = Host::enter(&runs_image_from_podman).map(Host::rootless) else { return };

    // Podman would leave its locks in the machine's /dev/shm.
    mount(&["-t", "tmpfs"], Path::new("tmpfs"), "/dev/shm");
    build_and_connect(&host, "podman");
}

/// Follows the two sections of run.md that build an image and connect workloads.
fn build_and_connect(host: &Host, builder: &str) {
    let page = read_page("run.md");
    let blocks = code_blocks(section(&page, "Run your own image"));
    let dockerfile = blocks.iter().find_map(|block| block.strip_prefix("dockerfile\n")).unwrap();
    let commands = blocks.iter().find(|block| block.starts_with(&format!("sh\n{builder} "))).unwrap();

    fs::write(host.dir().join("Dockerfile"), dockerfile).unwrap();

    // Podman needs a history entry for each layer.
    let mut base = busybox();
    base.document["history"] = json!([{"created_by": "test"}]);
    fs::write(host.dir().join("base.tar"), base.archive("docker.io/library/busybox:latest")).unwrap();

    let commands = &commands["sh\n".len()..];
    host.script(&format!("{BUILDER_SETTINGS}\n{builder} pull docker-archive:base.tar\n{commands}"));

    follow(host, section(&page, "Connect workloads"));
}

fn read_page(name: &str) -> String {
    fs::read_to_string(workspace_root().join("docs/local").join(name)).unwrap()
}

fn section<'a>(page: &'a str, heading: &str) -> &'a str {
    page.split("\n## ").find(|section| section.starts_with(heading)).unwrap()
}

/// Returns the fenced blocks, each of which starts with its language.
fn code_blocks(text: &str) -> Vec<&str> {
    text.split("```").skip(1).step_by(2).collect()
}

/// Runs each `sh` block, and compares its output with the `text` block after it.
fn follow(host: &Host, text: &str) {
    let blocks = code_blocks(text);
    for (index, block) in blocks.iter().enumerate() {
        let Some(script) = block.strip_prefix("sh\n") else { continue };
        let run = || host.output(host.program("/bin/bash").args(["-ec", &format!("{PRELUDE}{script}")]));
        let Some(expected) = blocks.get(index + 1).and_then(|block| block.strip_prefix("text\n")) else {
            let output = run();
            assert_eq!(output.code, Some(0), "{script}{}", output.stdout);
            continue;
        };

        // Servers start and denials are logged asynchronously.
        wait_until_within(TIMEOUT, script, || {
            let output = run();
            println!("{}", output.stdout);
            let mut parts = expected.lines().flat_map(|line| line.split("..."));
            output.code == Some(0) && parts.all(|part| output.stdout.contains(part))
        });
    }
}

/// Caches `image` under `tag`, so that `nova run` contacts no registry.
pub(crate) fn load(host: &Host, tag: &str, image: &Image) {
    let config = format!("{}.json", &image.id()["sha256:".len()..]);
    let layers: Vec<String> = (0..image.layers.len()).map(|index| format!("{index}.tar")).collect();
    let manifest = json!([{"Config": config, "RepoTags": [tag], "Layers": layers}]).to_string();
    let archive = Layer::new().file(&config, 0o644, image.document.to_string()).file("manifest.json", 0o644, manifest);
    let archive = layers.iter().zip(&image.layers).fold(archive, |tar, (name, layer)| tar.file(name, 0o644, layer));
    fs::write(host.dir().join("image.tar"), Vec::from(archive)).unwrap();
    host.nova("load image.tar");
}
