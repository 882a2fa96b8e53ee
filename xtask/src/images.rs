//! `cargo xtask images`: builds the container images for Kubernetes as OCI archives, without a daemon.
//!
//! Each image is one layer of static programs. Archives have no timestamps, so the same programs give the same digest.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use crate::{lint, paths, report};

const BIN_DIR: &str = "usr/local/bin";
const CA_ROOTS: &str = "etc/ssl/certs/ca-certificates.crt";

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
        host_files: &[],
    },
    // The roots verify Vault's certificate.
    Image { name: "nova-controller", programs: &[("nova-controller", "nova-controller")], host_files: &[CA_ROOTS] },
    Image { name: "nova-uds-csi", programs: &[("nova-uds-csi", "nova-uds-csi")], host_files: &[] },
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
    /// Files that are copied from this machine.
    host_files: &'static [&'static str],
}

/// A regular file in a tar archive.
struct Entry {
    path: String,
    mode: u32,
    data: Vec<u8>,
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
    packages().flat_map(|package| ["--package", package]).chain([lint::WASM])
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
            image.write(&image.files(&binaries, dir)?, tag, File::create(&path)?)
        })
    })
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
        for path in self.host_files {
            let data = fs::read(Path::new("/").join(path)).with_context(|| format!("failed to read /{path}"))?;
            files.push(Entry { path: (*path).to_owned(), mode: 0o644, data });
        }

        Ok(files)
    }

    /// Writes an OCI image layout with one layer.
    fn write(&self, files: &[Entry], tag: &str, output: impl Write) -> anyhow::Result<()> {
        let mut layout = Vec::new();
        let mut add_blob = |media_type: &str, data: Vec<u8>| {
            let digest = format!("{:x}", Sha256::digest(&data));
            let size = data.len();
            layout.push(Entry { path: format!("blobs/sha256/{digest}"), mode: 0o644, data });
            let media_type = format!("application/vnd.oci.image.{media_type}");
            json!({"mediaType": media_type, "digest": format!("sha256:{digest}"), "size": size})
        };

        let layer = add_blob("layer.v1.tar", write_tar(files, Vec::new())?);
        let config = add_blob("config.v1+json", self.config(&layer["digest"]).to_string().into());
        let media_type = "application/vnd.oci.image.manifest.v1+json";
        let manifest = json!({"schemaVersion": 2, "mediaType": media_type, "config": config, "layers": [layer]});
        let mut manifest = add_blob("manifest.v1+json", manifest.to_string().into());
        let reference = format!("localhost/{}:{tag}", self.name);
        manifest["annotations"] =
            json!({"io.containerd.image.name": reference, "org.opencontainers.image.ref.name": reference});

        let index = json!({"schemaVersion": 2, "manifests": [manifest]});
        for (path, value) in [("index.json", index), ("oci-layout", json!({"imageLayoutVersion": "1.0.0"}))] {
            layout.push(Entry { path: path.to_owned(), mode: 0o644, data: value.to_string().into() });
        }

        write_tar(&layout, output).map(drop)
    }

    fn config(&self, layer_digest: &Value) -> Value {
        let entrypoint: Vec<_> = self.programs.iter().take(1).map(|(_, binary)| binary).collect();
        json!({
            "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
            "os": "linux",
            "config": {"Entrypoint": entrypoint, "Env": [format!("PATH=/{BIN_DIR}")]},
            "rootfs": {"type": "layers", "diff_ids": [layer_digest]},
        })
    }
}

/// Writes the files and their parent directories, owned by root and dated at the epoch.
fn write_tar<W: Write>(files: &[Entry], output: W) -> anyhow::Result<W> {
    let mut archive = Builder::new(output);
    let mut append = |kind, path: &Path, mode, data: &[u8]| {
        let mut header = Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(data.len() as u64);
        archive.append_data(&mut header, path, data)
    };

    let parents = files.iter().flat_map(|file| Path::new(&file.path).ancestors().skip(1));
    for dir in parents.filter(|dir| *dir != Path::new("")).collect::<BTreeSet<_>>() {
        append(EntryType::Directory, dir, 0o755, &[])?;
    }

    for file in files {
        append(EntryType::Regular, Path::new(&file.path), file.mode, &file.data)?;
    }

    Ok(archive.into_inner()?)
}

#[cfg(test)]
mod tests {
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
        IMAGES[0].write(&files, "1", &mut archive)?;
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
