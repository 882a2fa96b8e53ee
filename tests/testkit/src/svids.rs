//! SVIDs on disk, in the folder `svids` of a node.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use nova_supervisor::identity::{DevCa, Issued};

use crate::{Plan, issue};

pub const HOUR: Duration = Duration::from_secs(3600);
/// Lines of `[identity]`.
pub const IDENTITY: &str = "source = \"files\"\ndir = \"svids\"\ntrust_domain = \"prod.test\"\n";

/// A node whose SVIDs are files; its file of endpoints says nothing of the trust domain.
pub fn plan() -> Plan {
    Plan { identity: IDENTITY.to_owned(), prepare: put_all, ..Plan::default() }
}

/// The CA, and a pair for each workload of the default plan.
pub fn put_all(dir: &Path, ca: &DevCa) {
    fs::create_dir(dir.join("svids")).expect("made");
    fs::write(dir.join("svids/bundle.pem"), ca.certificate_pem()).expect("written");
    ["x", "service-a", "b"].iter().for_each(|workload| put(dir, workload, &of(ca, workload)));
}

/// A fresh SVID of a workload.
pub fn of(ca: &DevCa, workload: &str) -> Issued {
    issue(ca, &format!("spiffe://prod.test/t/t/w/{workload}"), &format!("{workload}.t.nova"))
}

/// The pair of a workload. For a moment the two files do not match, and the pair of before stays in force.
pub fn put(dir: &Path, workload: &str, issued: &Issued) {
    put_file(dir, &format!("{workload}.t.key"), issued.key_pem().as_bytes());
    put_file(dir, &format!("{workload}.t.crt"), issued.chain_pem().as_bytes());
}

/// One file in one step, in the place of whatever is there.
pub fn put_file(dir: &Path, name: &str, bytes: &[u8]) {
    let (file, beside) = (dir.join("svids").join(name), dir.join(format!("svids/{name}.new")));
    fs::write(&beside, bytes).expect("written");
    fs::set_permissions(&beside, fs::Permissions::from_mode(0o600)).expect("set");
    if file.is_dir() {
        fs::remove_dir(&file).expect("an empty folder");
    }
    fs::rename(beside, file).expect("renamed");
}
