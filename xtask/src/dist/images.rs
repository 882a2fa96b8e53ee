//! `cargo xtask images`: builds the container images for Kubernetes as OCI archives, without a daemon.
//!
//! Each image is one layer of static programs. Archives have no timestamps, so the same programs give the same digest.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::oci::{Entry, ImageLayout, write_tar};
use crate::arch::Arch;
use crate::{layout, paths, report};

const BIN_DIR: &str = "usr/local/bin";
const CA_ROOTS: &str = "etc/ssl/certs/ca-certificates.crt";
/// The CA bundle of Debian and Arch, and that of Fedora.
const HOST_CA_ROOTS: [&str; 2] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"];

const IMAGES: [Image; 3] = [
    Image {
        name: "nova-node",
        programs: &[
            ("nova-kube-agent", "nova-kube-agent"),
            ("nova-agent", "nova-agent"),
            ("nova-kube-supervisor", "nova-kube-supervisor"),
            ("nova-syscall-supervisor", "nova-syscall-supervisor"),
            ("nova-relay", "nova-init"),
            ("nova-relay", "nova-relay"),
            ("nova-relay", "nova-shim"),
            ("nova-probe", "nova-probe"),
            ("nova-kata", "nova-cni"),
        ],
        has_ca_roots: false,
    },
    // The roots verify Vault's certificate.
    Image { name: "nova-controller", programs: &[("nova-controller", "nova-controller")], has_ca_roots: true },
    Image { name: "nova-uds-csi", programs: &[("nova-uds-csi", "nova-uds-csi")], has_ca_roots: false },
];

/// Arguments of `cargo xtask images`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Cargo profile of the programs
    #[arg(long, default_value = "production")]
    profile: String,
    /// Tag of the images, which are named localhost/NAME
    #[arg(long, default_value = env!("CARGO_PKG_VERSION"))]
    tag: String,
}

struct Image {
    name: &'static str,
    /// Packages and their binaries. The first is the entrypoint.
    programs: &'static [(&'static str, &'static str)],
    /// Whether it has a copy of this machine's CA bundle.
    has_ca_roots: bool,
}

pub(crate) fn run(Args { profile, tag }: &Args) -> anyhow::Result<ExitCode> {
    build(profile)?;
    let dir = paths::work_dir("images")?;
    pack(profile, tag, &dir)?;

    for image in IMAGES.iter() {
        println!("{}/{}.tar", dir.display(), image.name);
    }
    Ok(ExitCode::SUCCESS)
}

/// Builds the programs of all images.
pub(crate) fn build(profile: &str) -> anyhow::Result<()> {
    let mut cargo = paths::cargo();
    cargo.args(["build", "--locked", "--profile", profile]).args(package_args());
    for (_, binary) in IMAGES.iter().flat_map(|image| image.programs) {
        cargo.args(["--bin", binary]);
    }
    report::build("building the images' programs", &mut cargo).map(drop)
}

/// Returns cargo's arguments for the images' packages and features. The controller needs opa-wasm as the supervisor
/// does, because it tests each bundle before publishing it.
fn package_args() -> impl Iterator<Item = &'static str> {
    packages().flat_map(|package| ["--package", package]).chain([layout::WASM])
}

/// Returns the packages that have a program in an image.
pub(crate) fn packages() -> impl Iterator<Item = &'static str> {
    IMAGES.iter().flat_map(|image| image.programs).map(|(package, _)| *package)
}

/// Packs the programs that were built with `profile` into the archives `<dir>/<name>.tar`.
pub(crate) fn pack(profile: &str, tag: &str, dir: &Path) -> anyhow::Result<()> {
    let binaries = paths::profile_dir(profile)?;
    IMAGES.iter().try_for_each(|image| {
        let path = dir.join(format!("{}.tar", image.name));
        report::step(&format!("packing {}:{tag}", image.name), || {
            image.write(&image.files(&binaries, dir)?, tag, Arch::HOST, File::create(&path)?)
        })
    })
}

/// Returns the names of the images.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    IMAGES.iter().map(|image| image.name)
}

/// Combines one image's archives for several architectures into an archive whose tag names an image index.
pub(crate) fn merge(archives: &[PathBuf], output: &Path) -> anyhow::Result<()> {
    let mut layout = ImageLayout::default();
    let mut manifests = Vec::new();
    let mut annotations = None;
    for path in archives {
        let describe = || format!("failed to read {}", path.display());
        let archive = File::open(path).with_context(describe)?;
        let mut manifest = layout.add_archive(archive).with_context(describe)?;

        annotations = manifest.as_object_mut().and_then(|fields| fields.remove("annotations"));
        manifests.push(manifest);
    }

    let mut index = layout.add_document("index.v1+json", json!({"manifests": manifests}));
    index["annotations"] = annotations.context("the image has no tag")?;
    layout.write(&index, File::create(output)?)
}

/// Copies a program without its symbols.
pub(crate) fn strip(program: &Path, output: &Path) -> anyhow::Result<()> {
    report::quiet(Command::new("strip").arg("-o").arg(output).arg(program)).map(drop)
}

/// Fails if a program needs a dynamic loader.
pub(crate) fn ensure_static(program: &Path) -> anyhow::Result<()> {
    ensure!(
        !report::quiet(Command::new("readelf").arg("--program-headers").arg(program))?.contains("INTERP"),
        "{} is linked dynamically; install the static C library (libc6-dev or glibc-static)",
        program.display()
    );
    Ok(())
}

impl Image {
    fn files(&self, binaries: &Path, work_dir: &Path) -> anyhow::Result<Vec<Entry>> {
        let stripped = work_dir.join("stripped");
        let mut files = Vec::new();
        for (_, binary) in self.programs {
            ensure_static(&binaries.join(binary))?;
            strip(&binaries.join(binary), &stripped)?;
            let name = binary.replace("nova-kube-supervisor", "nova-supervisor");
            files.push(Entry { path: format!("{BIN_DIR}/{name}"), mode: 0o755, data: fs::read(&stripped)? });
        }

        fs::remove_file(stripped)?;
        if self.has_ca_roots {
            let data = HOST_CA_ROOTS.iter().find_map(|path| fs::read(path).ok());
            let data = data.context("this machine has no CA bundle; install ca-certificates")?;
            files.push(Entry { path: CA_ROOTS.to_owned(), mode: 0o644, data });
        }

        Ok(files)
    }

    /// Writes an OCI image layout with one layer.
    fn write(&self, files: &[Entry], tag: &str, arch: Arch, output: impl Write) -> anyhow::Result<()> {
        let mut layout = ImageLayout::default();
        let layer = layout.add_blob("layer.v1.tar", write_tar(files, Vec::new())?);
        let config = layout.add_blob("config.v1+json", self.config(&layer["digest"], arch).to_string().into());

        let mut manifest = layout.add_document("manifest.v1+json", json!({"config": config, "layers": [layer]}));
        manifest["platform"] = json!({"os": "linux", "architecture": arch.debian_name()});
        let reference = format!("localhost/{}:{tag}", self.name);
        manifest["annotations"] =
            json!({"io.containerd.image.name": reference, "org.opencontainers.image.ref.name": reference});

        layout.write(&manifest, output)
    }

    fn config(&self, layer_digest: &Value, arch: Arch) -> Value {
        let entrypoint: Vec<_> = self.programs.iter().take(1).map(|(_, binary)| binary).collect();
        json!({
            "architecture": arch.debian_name(),
            "os": "linux",
            "config": {"Entrypoint": entrypoint, "Env": [format!("PATH=/{BIN_DIR}")]},
            "rootfs": {"type": "layers", "diff_ids": [layer_digest]},
        })
    }
}

/// Writes an image without programs.
#[cfg(test)]
pub(crate) fn write_empty(arch: Arch, path: &Path) -> anyhow::Result<()> {
    IMAGES[0].write(&[], "1", arch, File::create(path)?)
}

#[cfg(test)]
mod tests {
    use sha2::{Digest, Sha256};

    use super::*;

    /// The cluster tests cannot show this, because they pack the programs of the workspace's build.
    #[test]
    fn images_include_opa_wasm() -> anyhow::Result<()> {
        let mut cargo = paths::cargo();
        cargo.args(["tree", "--locked", "--edges=normal", "--invert=opa-wasm"]).args(package_args());
        let dependents = report::quiet(&mut cargo)?;

        assert!(dependents.contains("nova-kube-supervisor") && dependents.contains("nova-controller"), "{dependents}");
        Ok(())
    }

    #[test]
    fn index_leads_to_layer_by_digest() -> anyhow::Result<()> {
        let files = [Entry { path: "usr/local/bin/a".to_owned(), mode: 0o755, data: b"a".into() }];
        let mut archive = Vec::new();
        let dir = tempfile::tempdir()?;
        IMAGES[0].write(&files, "1", Arch::HOST, &mut archive)?;
        tar::Archive::new(&archive[..]).unpack(dir.path())?;

        let blob = |descriptor: &Value| {
            let digest = descriptor["digest"].as_str().context("no digest")?;
            let data = fs::read(dir.path().join("blobs").join(digest.replace(':', "/")))?;
            assert_eq!(digest, format!("sha256:{:x}", Sha256::digest(&data)));
            assert_eq!(descriptor["size"], data.len());
            anyhow::Ok(data)
        };

        let index: Value = serde_json::from_slice(&fs::read(dir.path().join("index.json"))?)?;
        let manifest: Value = serde_json::from_slice(&blob(&index["manifests"][0])?)?;
        let layer = blob(&manifest["layers"][0])?;
        let mut entries = Vec::new();

        for entry in tar::Archive::new(&layer[..]).entries()? {
            let entry = entry?;
            entries.push(format!("{} {}", entry.path()?.display(), entry.header().mtime()?));
        }

        assert_eq!(entries, ["usr 0", "usr/local 0", "usr/local/bin 0", "usr/local/bin/a 0"]);
        Ok(())
    }
}
