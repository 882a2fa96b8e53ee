//! A build script that links a package's binaries statically in every build, because they run inside images, and on
//! Kubernetes nodes, that may have another libc, or none.
//!
//! Cargo cannot set `crt-static` for a single binary. The standard library is the same either way, so it is enough to
//! pass `-static-pie`, and to shadow the shared libraries that rustc names with linker scripts that select the archives.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

const ARCHIVES: &str = "GROUP(-l:libc.a -l:libgcc_eh.a -l:libgcc.a)\n";

pub(crate) fn main() -> io::Result<()> {
    println!("cargo::rerun-if-env-changed=RUSTC_LINKER");
    println!("cargo::rustc-check-cfg=cfg(static_link)");

    // musl targets are static already.
    if env::var("CARGO_CFG_TARGET_ENV").as_deref() != Ok("gnu") {
        return Ok(());
    }

    if !has_static_libc() {
        println!(
            "cargo::warning=libc.a is missing, so this package's programs cannot run in images: install glibc-static"
        );
        // A missing file makes Cargo run this script again, so installing the package takes effect.
        println!("cargo::rerun-if-changed=libc.a");
        return Ok(());
    }

    let dir = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    for (library, script) in [("libc.so", ARCHIVES), ("libgcc_s.so", ARCHIVES), ("libm.so", "INPUT(-l:libm.a)\n")] {
        fs::write(dir.join(library), script)?;
    }

    println!("cargo::rustc-link-arg-bins=-static-pie");
    println!("cargo::rustc-link-arg-bins=-L{}", dir.display());
    println!("cargo::rustc-cfg=static_link");
    Ok(())
}

fn has_static_libc() -> bool {
    let linker = env::var_os("RUSTC_LINKER").unwrap_or_else(|| "cc".into());
    // The driver prints the bare name of a file that it cannot find.
    let output = Command::new(linker).arg("-print-file-name=libc.a").output();
    output.is_ok_and(|output| Path::new(String::from_utf8_lossy(&output.stdout).trim()).is_absolute())
}
