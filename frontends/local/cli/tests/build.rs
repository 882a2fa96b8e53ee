//! `nova build`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nova_images::store::ImageStore;
use nova_testkit::oci::{self, Image, Layer};
use nova_testkit::programs::try_run;
use nova_testkit::wait_for_within;
use serde_json::{Value, json};

use crate::common::{Host, Output};
use crate::images::registry::Registry;
use crate::images::{Cache, gzip, image_with};

/// Under emulation on a loaded machine, one step can take a minute.
const BUILD_TIMEOUT: Duration = Duration::from_secs(1800);
const SECRET: &str = "sk-build-4f9c2a";
const DOCKERFILE: &str = r#"
ARG VERSION=0
FROM tools:${VERSION} AS fetch
RUN --mount=target=/context --mount=type=cache,target=/cache ls -A /context > /cache/list; cp /cache/list /list

FROM tools:$VERSION
COPY --from=fetch --chown=nobody /list /tmp/
COPY --from=127.0.0.1:5000/data /file /tmp/
USER nobody
SHELL ["/bin/sh", "-ec"]
RUN curl -fsS -H "authorization: Bearer $API_KEY" https://api.example.com/v1 >> /tmp/list; \
    ! curl -fs http://other.example.com/
HEALTHCHECK CMD true
"#;

/// Loads a builder image under the default name.
pub(crate) fn install_builder(host: &Host) {
    load(host, &oci::builder(), "quay.io/buildah/stable");
}

/// Adds an image to the store under `name`.
pub(crate) fn load(host: &Host, image: &Image, name: &str) {
    let path = host.internet_dir().join("image.tar");
    fs::write(&path, image.archive(name)).unwrap();
    host.nova(&format!("load -i {}", path.display()));
}

/// Runs a command that builds, and asserts that it succeeds.
#[track_caller]
pub(crate) fn run_build(host: &Host, command: &mut Command) -> Output {
    let output = host.output_within(BUILD_TIMEOUT, command);
    assert_eq!(output.code, Some(0), "{}{}", output.stdout, output.stderr);
    output
}

fn write_context(host: &Host, files: &[(&str, &str)]) {
    fs::create_dir_all(host.dir().join("app")).unwrap();
    for (name, text) in files {
        fs::write(host.dir().join("app").join(name), text).unwrap();
    }
}

/// Starts a build, and returns once it has printed a line that starts with `text`.
fn build_until(host: &Host, text: &str) -> Child {
    let mut child = host.command("build app").stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.as_mut().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with(text)), "the build ended before {text:?}");
    child
}

#[test]
fn refuses_host_files_and_secret_values() {
    let cache = Cache::new();
    fs::create_dir(cache.path("app")).unwrap();
    let layout = image_with("").write(&cache.path("layout"));

    for text in [format!("FROM {layout}"), "FROM scratch\nCOPY --from=./layout / /".to_owned()] {
        fs::write(cache.path("app/Dockerfile"), text).unwrap();
        cache.assert_error("build app", "invalid image name");
    }

    fs::write(cache.path("outside"), "FROM scratch").unwrap();
    symlink("../outside", cache.path("app/link")).unwrap();
    cache.assert_error("build -f app/link app", "leads out of");

    let mut build = cache.command("build -f outside --secret KEY@api.example.com --build-arg KEY app");
    let error = try_run(build.env("KEY", SECRET)).unwrap_err();
    assert!(error.replace("\n  ", " ").contains("contains the value of the secret KEY"), "{error}");
}

#[test]
#[ignore = "images: needs root, QEMU, crun, docker-registry and buildah"]
fn builds_under_grants_without_traces() {
    let Some(host) = Host::enter(&builds_under_grants_without_traces).map(Host::rootless) else { return };
    let tools = oci::busybox().layer(Layer::new().program("curl"));
    install_builder(&host);
    load(&host, &tools, "tools:1");

    let registry = Registry::start(&host);
    let mut data = image_with("data\n");
    data.layers[0] = zstd::encode_all(data.layers[0].as_slice(), 1).unwrap();
    registry.push(&data, "data");

    write_context(&host, &[("Dockerfile", DOCKERFILE), (".dockerignore", ".*"), (".env", ""), ("key", SECRET)]);
    let build = "build -t app --build-arg VERSION=1 --label a=b --secret API_KEY@api.example.com,file=app/key app";
    let first = run_build(&host, &mut host.command(build));
    assert!(first.stderr.split_once("denied or failed").unwrap().1.contains("other.example.com"), "{}", first.stderr);

    let output = host.nova("run --rm --isolation container app sh -c 'id -un; cat /tmp/list /tmp/file'");
    assert_eq!(output, "nobody\nDockerfile\nok\ndata\n");

    let store = ImageStore::new(&host.nova_home().join("images"));
    let id = store.find("app").unwrap().unwrap().id;
    let mut added = String::from_utf8(store.raw_config(&id).unwrap()).unwrap();
    let config = serde_json::from_str::<Value>(&added).unwrap()["config"].take();
    assert_eq!(config["Env"], json!([oci::PATH]));
    assert_eq!(config["Labels"]["a"], "b");
    assert_eq!(config["Healthcheck"]["Test"], json!(["CMD-SHELL", "true"]));

    for digest in &store.layers(&id).unwrap().unwrap()[tools.layers.len()..] {
        added += &std::io::read_to_string(store.blobs().unwrap().open(digest).unwrap().unwrap()).unwrap();
    }
    assert!(added.contains("Dockerfile\nok\n"), "the layers are searched uncompressed");
    for trace in ["nova", "CERT", SECRET] {
        assert!(!added.contains(trace), "{trace} in {}", added.replace('\0', ""));
    }

    // The second build takes every step from the cache.
    assert_eq!(run_build(&host, host.command(build).args(["-q", "--iidfile", "id"])).stdout, first.stdout);
    assert_eq!(fs::read_to_string(host.dir().join("id")).unwrap(), id.as_str());
    let [request] = host.requests().try_into().unwrap();
    assert_eq!(request["headers"]["authorization"], format!("Bearer {SECRET}"));
    assert_eq!(host.json("ps --all --json"), json!([]));
}

#[test]
#[ignore = "images: needs root, QEMU, crun and buildah"]
fn queues_and_survives_killed_builds() {
    let Some(host) = Host::enter(&queues_and_survives_killed_builds).map(Host::rootless) else { return };
    install_builder(&host);
    load(&host, &oci::busybox(), "base");

    let context = Layer::new().file("sub/File", 0o644, "FROM base AS one\nCOPY text /\nFROM missing");
    fs::write(host.dir().join("context"), gzip(&Vec::from(context.file("text", 0o644, "running\n")))).unwrap();
    let context = fs::File::open(host.dir().join("context")).unwrap();
    run_build(&host, host.command("build -t built -f sub/File --target one -").stdin(context));

    write_context(&host, &[("Dockerfile", "FROM built\nRUN cat /text; sleep 1000")]);
    let mut killed = build_until(&host, "running");
    write_context(&host, &[("Dockerfile", "FROM built\nRUN exit 7")]);
    let mut queued = build_until(&host, "Waiting for another build");

    killed.kill().unwrap();
    killed.wait().unwrap();
    let status = wait_for_within(BUILD_TIMEOUT, "the second build ends", || queued.try_wait().unwrap());
    let log = std::io::read_to_string(queued.stderr.take().unwrap()).unwrap();
    assert!(!status.success() && log.contains("the build failed: exit code 7"), "{log}");
    assert_eq!(host.json("ps --all --json"), json!([]));
}
