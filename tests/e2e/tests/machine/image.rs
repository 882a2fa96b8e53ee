//! Cached images of Debian hosts that have the dependencies of nova's package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use nova_testkit::programs::try_run;
use nova_testkit::{oci, workspace_root};

/// Returns the directory that `script DIR PACKAGES` fills. It is built once for each version of the script and of the
/// dependencies. `depends` is a `Depends` field, and `arch` is Debian's name for the architecture.
pub(crate) fn build(name: &str, script: &Path, depends: &str, arch: &str) -> PathBuf {
    let packages = package_names(depends, arch).join(",");
    let inputs = fs::read_to_string(script).unwrap() + &packages;
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let image = cache.join(format!("{name}-{}", &oci::digest(inputs.as_bytes())[7..19]));

    let lock = fs::File::create(image.with_extension("lock")).unwrap();
    lock.lock().unwrap();

    if !image.exists() {
        let partial = tempfile::tempdir_in(cache).unwrap();
        try_run(Command::new(script).arg(partial.path()).arg(packages)).unwrap();
        fs::rename(partial.keep(), &image).unwrap();
    }

    image
}

/// Returns the image of the emulated host with KVM, which `tests/local/kvm/boot.sh` runs.
pub(crate) fn kvm_host() -> PathBuf {
    let script = workspace_root().join("tests/e2e/tests/local/kvm/image.sh");
    build("kvm-host", &script, &declared_dependencies(), "amd64")
}

/// Returns the `Depends` field of the package's manifest, for hosts that install nova without the package.
pub(crate) fn declared_dependencies() -> String {
    let manifest = fs::read_to_string(workspace_root().join("deploy/debian/manifest.toml")).unwrap();
    let manifest: toml::Table = manifest.parse().unwrap();
    manifest["package"]["metadata"]["deb"]["depends"].as_str().unwrap().to_owned()
}

fn package_names(depends: &str, arch: &str) -> Vec<String> {
    let restriction = format!("[{arch}]");
    let entries = depends.split(',').filter(|entry| !entry.contains('[') || entry.contains(&restriction));
    let names = entries.filter_map(|entry| entry.split_whitespace().next());
    names.filter(|name| *name != "$auto").map(str::to_owned).collect()
}
