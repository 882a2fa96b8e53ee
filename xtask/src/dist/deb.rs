//! Builds the Debian package with cargo-deb, from the files in `deploy/debian`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use serde_json::{Value, json};

use super::VERSION;
use crate::tools::pinned::DEB;
use crate::{layout, paths, report};

/// Packs the installation in `root/usr` into a package in the directory `output`.
pub(super) fn pack(root: &Path, is_fast: bool, output: &Path) -> anyhow::Result<()> {
    let source = paths::root().join("deploy/debian");
    // cargo-deb marks the files in `/etc` as conffiles, so dpkg keeps local changes.
    layout::copy_dir(&root.join("usr").join(layout::SAMPLE_DIR), &root.join("etc/nova"))?;
    report::quiet(Command::new("gzip").args(["-9", "--no-name", "--recursive"]).arg(root.join("usr/share/man")))?;
    let assets: anyhow::Result<Vec<_>> = layout::files(root)?.iter().map(|path| asset(root, path)).collect();

    let mut manifest: Value = toml::from_str(&fs::read_to_string(source.join("manifest.toml"))?)?;
    manifest["package"]["version"] = VERSION.into();
    manifest["package"]["license"] = env!("CARGO_PKG_LICENSE").into();
    let deb = manifest.pointer_mut("/package/metadata/deb").context("no [package.metadata.deb] in manifest.toml")?;
    deb["assets"] = assets?.into();
    deb["maintainer-scripts"] = json!(source);
    fs::write(root.join("Cargo.toml"), toml::to_string(&manifest)?)?;

    let mut command = Command::new(DEB.program()?);
    command.args(["--no-build", "--no-strip", "--offline", "--compress-system", "--output"]).arg(output.join(""));
    command.args(if is_fast { &["--fast", "--compress-type=gz"][..] } else { &[] });
    report::quiet(command.current_dir(root)).map(drop)
}

fn asset(root: &Path, path: &Path) -> anyhow::Result<Value> {
    let source = root.join(path);
    Ok(if source.is_symlink() {
        json!({"dest": path, "link_name": source.read_link()?})
    } else {
        let mode = source.metadata()?.permissions().mode() & 0o777;
        json!({"source": source, "dest": path, "mode": format!("{mode:o}")})
    })
}
