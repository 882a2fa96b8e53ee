//! Downloads from a signed archive in a temporary directory.

use std::process::Command;

use tempfile::TempDir;

use super::*;

struct Mirror {
    dir: TempDir,
    key: String,
}

impl Mirror {
    fn new() -> Self {
        let mut mirror = Self { dir: tempfile::tempdir().unwrap(), key: String::new() };
        mirror.key = mirror.run("create_keys; publish stable 6.12.900; publish security 6.12.1000");
        mirror
    }

    /// Runs a script that can call the functions of `mirror.sh`.
    fn run(&self, script: &str) -> String {
        let mut shell = Command::new("sh");
        shell.arg("-c").arg([include_str!("mirror.sh"), script].concat());
        shell.current_dir(self.dir.path()).env("ARCH", Arch::HOST.debian_name());
        report::quiet(&mut shell).unwrap().trim().to_owned()
    }

    /// Returns the release of the downloaded kernel. The first mirror in the list is always unavailable.
    fn download(&self) -> anyhow::Result<String> {
        let debian = Distribution {
            stable: Suite { codename: "stable", key: &self.key },
            security: Suite { codename: "security", key: &self.key },
        };
        let url = format!("file://{}/", self.dir.path().display());
        let mirrors = ["file://user:hunter2@localhost/unavailable", &url].map(Archive::new);

        let root = tempfile::tempdir()?;
        download(&debian, &mirrors, Arch::HOST, root.path())?;
        Ok(Kernel::open(root.path())?.release)
    }
}

#[test]
#[ignore = "needs interop tools (GnuPG, dpkg)"]
fn follows_newest_kernel() {
    let mirror = Mirror::new();
    assert_eq!(mirror.download().unwrap(), "6.12.1000");

    mirror.run("rm pool/linux-*; publish stable 6.12.1001");
    assert_eq!(mirror.download().unwrap(), "6.12.1001");

    mirror.run("publish security");
    assert_eq!(mirror.download().unwrap(), "6.12.1001");
}

#[test]
#[ignore = "needs interop tools (GnuPG, dpkg)"]
fn rejects_tampered_mirror() {
    for (attack, expected) in [
        ("sign security attacker", "not signed by Debian's key"),
        ("sed -i 's/ 0 / 1 /' dists/security/InRelease", "not signed by Debian's key"),
        ("splice security", "not signed by Debian's key"),
        ("cp dists/security/Release dists/security/InRelease", "the index is not signed\n"),
        ("cp -r dists/stable/* dists/security", "for another suite"),
        ("cp -r dists/stable/main dists/security", "Packages.xz has the wrong SHA-256"),
        ("cp pool/linux-image-6.12.900* pool/linux-image-6.12.1000*", ".deb has the wrong SHA-256"),
        ("publish stable 6.12.38; publish security 6.12.41", "6.12.41-1, older than"),
    ] {
        let mirror = Mirror::new();
        mirror.run(attack);

        let error = format!("{:#}", mirror.download().unwrap_err());
        assert!(error.contains(expected), "{attack}: {error}");
    }
}

#[test]
#[ignore = "needs interop tools (GnuPG, dpkg)"]
fn names_each_failed_mirror() {
    let mirror = Mirror::new();
    mirror.run("rm -r dists/security");

    let error = mirror.download().unwrap_err().to_string();
    for expected in ["no mirror has security", "/unavailable", mirror.dir.path().to_str().unwrap(), MIRROR_VARIABLE] {
        assert!(error.contains(expected), "{error}");
    }
    assert!(!error.contains("hunter2"), "{error}");
}
