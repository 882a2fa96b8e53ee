//! `nova pull`, `nova images` and `nova rmi` with local sources, and the image store.

mod layers;
mod pulls;
pub(crate) mod registry;

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use flate2::write::GzEncoder;
use nova_images::store::ImageStore;
use nova_testkit::namespaces::{enter_mountns, enter_userns};
use nova_testkit::oci::{self, Image, Layer};
use nova_testkit::programs::{installed, try_run, write_script};
use nova_testkit::wait_until;
use serde_json::{Value, json};
use tar::EntryType;

use crate::common::Host;

/// A state directory, and room for sources next to it.
pub(crate) struct Cache(tempfile::TempDir);

impl Cache {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn command(&self, args: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_nova"));
        command.args(args.split(' ')).env("NOVA_HOME", self.path("home")).current_dir(self.0.path());
        command
    }

    #[track_caller]
    pub(crate) fn nova(&self, args: &str) -> String {
        try_run(&mut self.command(args)).unwrap().trim().to_owned()
    }

    /// Asserts that the command fails with `expected` in its message.
    #[track_caller]
    pub(crate) fn assert_error(&self, args: &str, expected: &str) {
        let error = try_run(&mut self.command(args)).unwrap_err().split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(error.contains(expected), "{error}");
    }

    pub(crate) fn store(&self) -> ImageStore {
        ImageStore::new(&self.path("home/images"))
    }

    fn unpack(&self, image: &nova_images::store::Image) -> std::io::Result<PathBuf> {
        let launcher = nova_testkit::workspace_binary("nova-agent");
        self.store().unpacked(image, &nova_agent::guest::JailedTools { launcher })
    }

    #[track_caller]
    fn assert_empty(&self) {
        assert_eq!(self.nova("images --json"), "[]");
        assert_eq!(self.staged(), 0);
    }

    fn staged(&self) -> usize {
        fs::read_dir(self.path("home/images/tmp")).map_or(0, Iterator::count)
    }
}

/// Returns an image whose only file holds `text`.
pub(crate) fn image_with(text: impl AsRef<[u8]>) -> Image {
    Image::new().layer(Layer::new().file("file", 0o644, text))
}

pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).and_then(|()| encoder.finish()).unwrap()
}

fn sh(dir: &Path, script: &str) -> String {
    try_run(Command::new("sh").args(["-ec", script]).current_dir(dir)).unwrap()
}

/// Returns a legacy `docker save` archive whose manifest lists `layers`.
fn docker_archive(image: &Image, layers: &[&str]) -> Layer {
    let config = format!("{}.json", &image.id()["sha256:".len()..]);

    // Only the first is a tag.
    let tags = ["docker.io/library/app:1", "oci:/srv/web", &format!("app@{}", image.id()), &oci::digest(b"other")];
    let manifest = json!([{"Config": config, "RepoTags": tags, "Layers": layers}]);
    Layer::new().file("0/layer.tar", 0o644, &image.layers[0]).file(&config, 0o644, image.document.to_string()).file(
        "manifest.json",
        0o644,
        manifest.to_string(),
    )
}

#[test]
#[ignore = "needs root and nova tools"]
fn flattens_like_umoci() {
    const NET_BIND_SERVICE: [u8; 20] = [1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let long = "long/".repeat(40) + "name";
    let lower = oci::busybox().layer(
        Layer::new()
            .dir("usr/lib", 0o755)
            .symlink("lib", "usr/lib")
            .file("opaque/old", 0o644, "old")
            .file("replaced/old", 0o644, "old")
            .entry(EntryType::Fifo, "fifo", 0o600, "", b"")
            .xattr("security.capability", &NET_BIND_SERVICE)
            .file("capable", 0o755, "capable")
            .owner(999, 3_000_000)
            .dir("private", 0o2750)
            .xattr("user.note", b"kept\n")
            .file("private/setuid", 0o4750, "setuid")
            .entry(EntryType::Link, "linked", 0o4750, "private/setuid", b""),
    );
    let upper = Layer::new()
        .file("bin/.wh.vi", 0, "")
        .file("opaque/.wh..wh..opq", 0, "")
        .file("opaque/new", 0o644, "new")
        .file("replaced", 0o600, "now a file")
        .file("lib/through-link", 0o644, "x")
        .file("tmp/implied/spaces and \u{e9}", 0o644, "x")
        .file(&long, 0o644, "x")
        .symlink("far", &format!("/./{long}//"));
    let cache = Cache::new();
    let id = cache.nova(&format!("pull {}", lower.layer(upper).write(&cache.path("layout"))));
    let ours = cache.unpack(&cache.store().find(&id).unwrap().unwrap()).unwrap();
    sh(cache.0.path(), "umask 022; umoci unpack --image layout:latest bundle");

    let list = "find . -printf '%p %y %m %U:%G %l\\n' -type f -printf '%p %n %T@\\n' -exec cksum {} + | sort";
    assert_eq!(sh(&ours, list), sh(&cache.path("bundle/rootfs"), list));
    for (file, name, value) in
        [("capable", "security.capability", &NET_BIND_SERVICE[..]), ("linked", "user.note", b"kept\n")]
    {
        let mut buffer = [0; 64];
        let length = rustix::fs::getxattr(ours.join(file), name, &mut buffer).unwrap();
        assert_eq!(&buffer[..length], value);
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn hostile_layer_stays_in_cache() {
    let cache = Cache::new();
    let outside = cache.path("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("victim"), "intact").unwrap();
    let target = outside.to_str().unwrap();
    let links = Layer::new().symlink("link", target).symlink("file", &format!("{target}/victim"));

    let writes = Layer::new()
        .file("link/.wh.victim", 0, "")
        .file("link/through", 0o644, "")
        .file("file", 0o644, "overwritten")
        .file(&format!("{target}/absolute"), 0o644, "")
        .file(&format!("{}{target}/relative", "../".repeat(12)), 0o644, "");

    let id = cache.nova(&format!("pull {}", Image::new().layer(links).layer(writes).write(&cache.path("layout"))));
    let root = cache.unpack(&cache.store().find(&id).unwrap().unwrap()).unwrap();
    assert_eq!(sh(&root.join(&target[1..]), "ls"), "absolute\nrelative\nthrough\n");

    cache.nova(&format!("rmi {id}"));
    assert_eq!(sh(&outside, "ls; cat victim"), "victim\nintact");
}

#[test]
#[ignore = "needs root and nova tools"]
fn other_users_cannot_read_images() {
    let cache = Cache::new();
    let reference = Image::new().layer(Layer::new().file("setuid", 0o4755, "")).write(&cache.path("layout"));
    sh(
        cache.0.path(),
        &format!("chmod 755 .; umask 077; NOVA_HOME=home {} pull {reference}", env!("CARGO_BIN_EXE_nova")),
    );

    sh(cache.0.path(), "chmod 711 home");
    let image = cache.store().find(&reference).unwrap().unwrap();
    let setuid = cache.unpack(&image).unwrap().join("setuid");
    assert_eq!(setuid.metadata().unwrap().mode() & 0o7777, 0o4755);

    let can_read = |path: &Path| try_run(Command::new("cksum").arg(path).uid(65534).gid(65534)).is_ok();
    assert_eq!([can_read(&image.root), can_read(&setuid)], [false, false]);
}

#[test]
#[ignore = "needs root and nova tools"]
fn unpacks_with_one_mapped_user() {
    if !enter_userns(&unpacks_with_one_mapped_user) {
        return;
    }

    let cache = Cache::new();
    let layer = Layer::new().dir("tmp", 0o1777).owner(999, 999).dir("data", 0o755).symlink("data/link", "app");
    let image = Image::new().layer(layer.file("data/app", 0o4755, "app"));
    let id = cache.nova(&format!("pull {}", image.write(&cache.path("layout"))));
    let root = cache.unpack(&cache.store().find(&id).unwrap().unwrap()).unwrap();
    assert_eq!(sh(&root, "stat -c '%a %u' tmp data/app; cat data/link"), "1777 0\n755 0\napp");
}

#[test]
#[ignore = "needs root and nova tools"]
fn works_without_root() {
    let Some(host) = Host::enter(&works_without_root).map(Host::rootless) else { return };
    let id = host.nova(&format!("pull {}", Image::new().layer(Layer::new().file("a/b", 0o644, "")).write(host.dir())));
    let root = ImageStore::new(&host.nova_home().join("images")).find(id.trim()).unwrap().unwrap().root;
    let dir = root.parent().unwrap();
    assert_eq!(sh(dir, "unsquashfs -lln root.sqfs | cut -c -14"), "drwxr-xr-x 0/0\ndrwxr-xr-x 0/0\n-rw-r--r-- 0/0\n");

    sh(dir, "mkdir -p unpacked/data; touch unpacked/data/file; chown -R 100999:100999 unpacked/data");
    sh(dir, "chown 65534:65534 unpacked");
    host.nova(&format!("rmi {id}"));
    assert_eq!(sh(host.nova_home(), "find images -mindepth 2"), "");
}

#[test]
fn rejects_layer_that_differs_from_diff_id() {
    let cache = Cache::new();
    let mut forged = image_with("trusted");
    forged.layers = image_with("malicious").layers;
    cache.assert_error(&format!("pull {}", forged.write(&cache.path("layout"))), "do not match the diff ID");
    forged.layers.clear();
    cache.assert_error(&format!("pull {}", forged.write(&cache.path("layout"))), "list different layers");
    cache.assert_empty();
}

#[test]
#[ignore = "needs root and nova tools"]
fn piped_archive_cannot_claim_cached_image() {
    let cache = Cache::new();
    let mut image = image_with("private");
    cache.nova(&format!("pull {}", image.write(&cache.path("layout"))));

    // A builder's output takes the same path.
    image.layers = image_with("guessed").layers;
    fs::write(cache.path("forged"), Vec::from(docker_archive(&image, &["0/layer.tar"]))).unwrap();
    let error = try_run(cache.command("load").stdin(fs::File::open(cache.path("forged")).unwrap())).unwrap_err();
    assert!(error.contains("do not match"), "{error}");
}

#[test]
fn rejects_corrupt_blobs() {
    let cache = Cache::new();
    let image = image_with("contents");

    let layout = cache.path("layout");
    let manifest = image.write_blobs(&layout)["digest"].as_str().unwrap().to_owned();
    for digest in [manifest, image.id(), oci::digest(&image.layers[0])] {
        let reference = image.write(&layout);
        let path = oci::blob_path(&layout, &digest);

        // The result is still valid JSON, or a valid archive.
        let corrupt = fs::read(&path).unwrap().into_iter().map(|byte| if byte == b'v' { b'w' } else { byte });
        let corrupt =
            String::from_utf8(corrupt.collect()).unwrap().replace("contents", "CONTENTS").replace("sbin", "xbin");
        fs::write(&path, corrupt).unwrap();
        cache.assert_error(&format!("pull {reference}"), &format!("does not match its digest {digest}"));
    }

    cache.assert_empty();
}

#[test]
fn reads_nothing_outside_source() {
    let cache = Cache::new();
    let image = image_with("contents");
    let outside = cache.path("outside.tar");
    fs::write(&outside, &image.layers[0]).unwrap();

    for name in [outside.to_str().unwrap(), "../outside.tar", "outside.tar", "link"] {
        let archive = docker_archive(&image, &[name]).symlink("link", outside.to_str().unwrap());
        fs::write(cache.path("image.tar"), Vec::from(archive)).unwrap();
        cache.assert_error("pull image.tar", "the archive has no file");
    }

    let layout = cache.path("layout");
    let mut manifest = image.write_blobs(&layout);
    let blob = oci::blob_path(&layout, manifest["digest"].as_str().unwrap());
    sh(&layout, &format!("rm {0}; mkfifo {0}", blob.display()));
    cache.assert_error(&format!("pull {}", oci::write_index(&layout, &[manifest.clone()])), "not a regular file");
    manifest["digest"] = "sha256:../../../outside.tar".into();
    cache.assert_error(&format!("pull {}", oci::write_index(&layout, &[manifest])), "invalid manifest");
}

#[test]
fn names_the_wrong_architecture() {
    let cache = Cache::new();
    let mut image = image_with("");
    image.document["architecture"] = "s390x\n\u{202e}".into();
    let expected = format!(r"the image is for linux/s390x\n\u{{202e}}, but this host is linux/{}", oci::ARCH);
    cache.assert_error(&format!("pull {}", image.write(&cache.path("layout"))), &expected);
}

#[test]
fn reports_truncated_archive() {
    let cache = Cache::new();
    let archive = Vec::from(docker_archive(&image_with("contents"), &["0/layer.tar"]));
    for part in [&archive[..0], &archive[..600], &archive[..2560]] {
        fs::write(cache.path("app.tar"), part).unwrap();
        cache.assert_error("pull app.tar", "it is truncated");
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn reports_errors_from_jail() {
    let cache = Cache::new();
    fs::write(cache.path("app.tar"), &gzip(&image_with("contents").archive("app"))[..100]).unwrap();
    cache.assert_error("pull app.tar", "it is truncated");

    let mut forged = image_with("trusted");
    forged.layers[0] = gzip(&image_with("malicious").layers[0]);
    let truncated = Image::new().layer(&image_with([1; 2000]).layers[0][..1000]);
    let invalid = image_with("").layer(Layer::new().symlink("a", ""));

    for (image, expected) in [
        (forged, "layout: layer 1: its contents do not match the diff ID"),
        (truncated, r#"layout: "file": the layer is truncated"#),
        (invalid, r#"layout: layer 2 is invalid: "a": invalid link target"#),
    ] {
        cache.assert_error(&format!("pull {}", image.write(&cache.path("layout"))), expected);
    }
    cache.assert_empty();
}

#[test]
fn bounds_registry_response() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let pull = format!("pull {}/app", listener.local_addr().unwrap());

    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let mut request = [0; 4096];
            let block = vec![0; 1 << 20];
            let _ = client.read(&mut request).and_then(|_| client.write_all(b"HTTP/1.0 200 OK\r\n\r\n"));
            let is_manifest = String::from_utf8_lossy(&request).contains("/manifests/");
            let _ = (0..if is_manifest { 1024 } else { 0 }).try_for_each(|_| client.write_all(&block));
        }
    });

    Cache::new().assert_error(&pull, "a manifest or configuration exceeds");
}

#[test]
fn explains_docker_usage_in_terms_of_flags() {
    let cache = Cache::new();
    for (args, expected) in [
        ("run --network=host app", "host networking would bypass"),
        ("image ls", "use `nova images`"),
        ("ps --label x", "unexpected argument"),
        ("build .", "then use `nova load`"),
        ("volume create ../data", "invalid volume name"),
        ("run --runtime a app", "'--runtime' found Usage:"),
        ("run --privileged app", "--privileged: privileged mode would bypass"),
        ("run --gpus all app", "--gpus: workloads cannot use the host's devices"),
        ("run --ipc private --pid host app", "--pid host: a workload cannot share"),
        ("run -v /missing/docker.sock:/s app", "control of the host"),
        ("run -p 53:53/udp -w rel app", "warning: --publish 53:53/udp has no effect"),
        ("run --add-host a#b:10.0.0.1 app", "nova: --add-host"),
        ("run --platform linux/s390x app", "this host runs only"),
        ("run -w rel app", "nova: --workdir: expected an absolute path; use /app"),
        ("run --pids-limit 5000000 app", "nova: --pids-limit"),
        ("run --restart x --tmpfs / app", "--volume or --tmpfs: a mount's target cannot be / or contain ..; use a"),
    ] {
        cache.assert_error(args, expected);
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn only_pull_applies_tags_of_archive() {
    let cache = Cache::new();
    let image = image_with("contents");
    fs::write(cache.path("app"), Vec::from(docker_archive(&image, &["0/layer.tar"]))).unwrap();
    let names = || cache.store().names().unwrap().into_keys().collect::<Vec<_>>();
    let archive = format!("docker-archive:{}", cache.path("app").display());

    // This imports it as `nova run` does, without starting the node.
    cache.assert_error("profile show ./app", "no approved profile");
    assert_eq!(names(), [archive.as_str()]);
    assert_eq!(cache.command("load -i app").output().unwrap().stderr, b"Tagged app:1\n");
    assert_eq!(names(), ["app:1", &archive]);
    assert_eq!(cache.store().find("app:1").unwrap().unwrap().id.as_str(), image.id());
}

#[test]
#[ignore = "needs root and nova tools"]
fn imports_archives() {
    let cache = Cache::new();
    let image = image_with("contents");
    let twice = image.clone().layer(image.layers[0].clone());
    let legacy = docker_archive(&twice, &["0/layer.tar", "1/layer.tar"]).symlink("1/layer.tar", "../0/layer.tar");
    fs::write(cache.path("legacy.tgz"), gzip(&Vec::from(legacy))).unwrap();
    assert_eq!(cache.nova("pull legacy.tgz"), twice.id());

    cache.nova(&format!("rmi {}", twice.id()));
    try_run(cache.command("load").stdin(fs::File::open(cache.path("legacy.tgz")).unwrap())).unwrap();
    assert_eq!(cache.store().find("app:1").unwrap().unwrap().id.as_str(), twice.id());

    image.write(&cache.path("layout"));
    sh(cache.0.path(), "skopeo copy -q oci:layout docker-archive:docker:app:1");
    sh(cache.0.path(), "skopeo copy -q --dest-compress-format zstd oci:layout oci-archive:oci:v1");
    for reference in ["docker-archive:docker:app:1", "./docker", "oci-archive:oci:v1"] {
        let id = cache.nova(&format!("pull {reference}"));
        let root = cache.store().find(&id).unwrap().unwrap().root;
        assert_eq!(try_run(Command::new("unsquashfs").arg("-cat").arg(root).arg("file")).unwrap(), "contents");
        cache.nova(&format!("rmi {id}"));
    }
    cache.assert_error("pull oci-archive:oci:v2", "one of these names: v1");
}

#[test]
#[ignore = "needs root and nova tools"]
fn reads_all_members_of_gzip_layer() {
    let cache = Cache::new();
    let mut image = image_with("contents");
    image.layers[0] = image.layers[0].chunks(512).flat_map(gzip).collect();
    assert_eq!(cache.nova(&format!("pull {}", image.write(&cache.path("layout")))), image.id());
}

#[test]
#[ignore = "needs root and nova tools"]
fn follows_changes_of_local_sources() {
    let cache = Cache::new();
    for image in [image_with("1"), image_with("2")] {
        fs::write(cache.path("app.tar"), Vec::from(docker_archive(&image, &["0/layer.tar"]))).unwrap();
        assert_eq!(cache.nova("pull app.tar"), image.id());
        assert_eq!(cache.nova(&format!("pull {}", image.write(&cache.path("layout")))), image.id());
    }
    // An unchanged source needs no layers.
    fs::remove_file(oci::blob_path(&cache.path("layout"), &oci::digest(&image_with("2").layers[0]))).unwrap();
    cache.nova("pull oci:layout");

    assert!(cache.nova("images").contains("<none>"));
    assert_eq!(cache.nova("rmi --dangling"), format!("Deleted {}", &image_with("1").id()[7..19]));
    assert!(cache.nova("rmi app.tar app:1").starts_with("Untagged docker-archive:/"));
    let images: Value = serde_json::from_str(&cache.nova("images --json")).unwrap();
    assert_eq!(images[0]["names"], json!([format!("oci:{}", cache.path("layout").display())]));
}

#[test]
#[ignore = "needs root and nova tools"]
fn keeps_image_that_a_workload_uses() {
    let cache = Cache::new();
    let reference = image_with("").write(&cache.path(&"long".repeat(30)));
    let id = cache.nova(&format!("pull {reference}"));
    let record = cache.path("home/workloads/1.json");
    assert!(cache.nova("images").contains(&"long".repeat(30)), "a pipe gets the whole name");

    fs::write(&record, json!({"name": "web", "pod_uid": "1", "guest": {"image": id}}).to_string()).unwrap();
    for name in [&reference, &id, &id[7..19]] {
        cache.assert_error(&format!("rmi {name}"), "workload web uses it");
    }

    fs::remove_file(record).unwrap();
    cache.nova(&format!("rmi {reference}"));
    cache.assert_error(&format!("rmi {id}"), "no image");
    cache.assert_empty();
}

#[test]
#[ignore = "needs root and nova tools"]
fn survives_concurrent_and_killed_pulls() {
    let cache = Cache::new();
    let pull = format!("pull {}", image_with("contents").write(&cache.path("layout")));
    // This converter can reach only its output. It marks that file, and blocks until the test empties it.
    let wait = "echo started > $2; while test -s $2; do sleep 0.1; done";
    let script = format!("#!/bin/sh\n{wait}; exec {} \"$@\"", installed("mksquashfs").display());
    write_script(&cache.path("mksquashfs"), &script);

    let marked =
        || sh(cache.0.path(), "grep -slx started home/images/tmp/.tmp*/image/root.sqfs || true").trim().to_owned();
    let start = || {
        let earlier = marked();
        let mut command = cache.command(&pull);
        command.env("NOVA_PATH", cache.0.path()).process_group(0);
        let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        wait_until("it converts", || marked().lines().any(|output| output != earlier));
        child
    };
    let mut killed = start();
    sh(cache.0.path(), &format!("kill -KILL -{}", killed.id()));
    killed.wait().unwrap();
    assert_eq!((cache.nova("images --json").as_str(), cache.staged()), ("[]", 1));

    let mut slow = start();
    let id = cache.nova(&pull);
    assert_eq!(cache.staged(), 1, "only the running pull has a staging directory");
    fs::write(cache.path(&marked()), "").unwrap();
    assert!(slow.wait().unwrap().success());
    assert_eq!((cache.store().ids().unwrap().len(), cache.staged()), (1, 0));
    assert!(cache.store().find(&id).unwrap().unwrap().root.is_file());
}

#[test]
#[ignore = "needs root and nova tools"]
fn survives_full_disk() {
    if !enter_mountns(&survives_full_disk) {
        return;
    }

    let cache = Cache::new();
    let mut random = vec![0; 1 << 20];
    getrandom::fill(&mut random).unwrap();
    let pull = format!("pull {}", image_with(random).write(&cache.path("layout")));
    let resize = |size| sh(cache.0.path(), &format!("mount --options-mode ignore -o remount,size={size} home"));
    sh(cache.0.path(), "mkdir home; mount -t tmpfs -o mode=700 tmpfs home");

    // The first size is too small for the layer, and the second would leave too little free.
    for size in ["512k", "1100k"] {
        resize(size);
        cache.assert_error(&pull, "no space left in");
        cache.assert_empty();
    }

    resize("2560k");
    let image = cache.store().find(&cache.nova(&pull)).unwrap().unwrap();
    cache.unpack(&image).unwrap_err();
    sh(cache.0.path(), "! cat /dev/zero > home/filler");
    cache.nova("rmi oci:layout");
    cache.assert_empty();
    sh(cache.0.path(), "umount home");
}

#[test]
#[ignore = "needs root and nova tools"]
fn image_data_leaves_free_space() {
    if !enter_mountns(&image_data_leaves_free_space) {
        return;
    }

    let cache = Cache::new();
    let remount = |options| sh(cache.0.path(), &format!("mount --options-mode ignore -o remount,{options} home"));
    sh(cache.0.path(), "mkdir home; mount -t tmpfs -o mode=700,size=1100k tmpfs home");

    // Each of these would fit, but only by taking the last tenth of the disk.
    fs::write(cache.path("zeros.tgz"), gzip(&vec![0; 1 << 20])).unwrap();
    cache.assert_error("pull zeros.tgz", "no space left in");

    let mut random = vec![0; 1 << 20];
    getrandom::fill(&mut random).unwrap();
    let pull = format!("pull {}", image_with(random).write(&cache.path("layout")));
    remount("size=2200k");
    cache.assert_error(&pull, "no space left in");

    remount("size=4m");
    let image = cache.store().find(&cache.nova(&pull)).unwrap().unwrap();
    remount("size=3300k");
    assert_eq!(cache.unpack(&image).unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    sh(cache.0.path(), "umount home");
}
