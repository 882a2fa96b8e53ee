//! SVIDs on disk, in the folder `svids` of a node.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use nova_supervisor::identity::{DevCa, IssuedCertificate};

use crate::{NodeOptions, issue_cert};

pub const HOUR: Duration = Duration::from_secs(3600);
/// Lines of `[identity]`.
pub const IDENTITY_CONFIG: &str = "source = \"files\"\ndir = \"svids\"\ntrust_domain = \"prod.test\"\n";

/// A node whose SVIDs are files; its file of endpoints says nothing of the trust domain.
pub fn node_config() -> NodeOptions {
    NodeOptions { identity: IDENTITY_CONFIG.to_owned(), prepare: write_all, ..NodeOptions::default() }
}

/// The CA, and a pair for each workload of the default plan.
pub fn write_all(dir: &Path, ca: &DevCa) {
    fs::create_dir(dir.join("svids")).expect("made");
    fs::write(dir.join("svids/bundle.pem"), ca.certificate_pem()).expect("written");
    ["x", "service-a", "b"].iter().for_each(|workload| write_pair(dir, workload, &issue_for(ca, workload)));
}

/// A fresh SVID of a workload.
pub fn issue_for(ca: &DevCa, workload: &str) -> IssuedCertificate {
    issue_cert(ca, &format!("spiffe://prod.test/t/t/w/{workload}"), &format!("{workload}.t.nova"))
}

/// The pair of a workload. For a moment the two files do not match, and the pair of before stays in force.
pub fn write_pair(dir: &Path, workload: &str, issued: &IssuedCertificate) {
    write_file(dir, &format!("{workload}.t.key"), issued.key_pem().as_bytes());
    write_file(dir, &format!("{workload}.t.crt"), issued.chain_pem().as_bytes());
}

/// One file in one step, in the place of whatever is there.
pub fn write_file(dir: &Path, name: &str, bytes: &[u8]) {
    let (file, temp) = (dir.join("svids").join(name), dir.join(format!("svids/{name}.new")));
    fs::write(&temp, bytes).expect("written");
    fs::set_permissions(&temp, fs::Permissions::from_mode(0o600)).expect("set");
    if file.is_dir() {
        fs::remove_dir(&file).expect("an empty folder");
    }
    fs::rename(temp, file).expect("renamed");
}
