//! Runs the commands of docs/local/tutorial.md, and compares their output with the page.

use std::fs;

use nova_testkit::oci::{Image, Layer, busybox};
use nova_testkit::{wait_until_within, workspace_root};
use serde_json::json;

use crate::common::{Host, TIMEOUT};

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

    let page = fs::read_to_string(workspace_root().join("docs/local/tutorial.md")).unwrap();
    let blocks: Vec<&str> = page.split("```").skip(1).step_by(2).collect();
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
    let requests = host.requests();
    let request = requests.iter().find(|request| request["path"] == "/user").unwrap();
    assert_eq!(request["headers"]["authorization"], "Bearer replace-with-your-token");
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
