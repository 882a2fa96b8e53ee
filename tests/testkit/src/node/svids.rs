//! File-based SVIDs in a test node's `svids` directory.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use nova_identity::{DevCa, IssuedCertificate};
use nova_proto::ids::SpiffeId;

use crate::pki::PemIdentity;
use crate::{NodeOptions, issue_cert};

pub const HOUR: Duration = Duration::from_secs(3600);
/// Body of the `[identity]` section.
pub const IDENTITY_CONFIG: &str = "source = \"files\"\ndir = \"svids\"\ntrust_domain = \"prod.test\"\n";

/// Returns a node configuration with file-based SVIDs. Its endpoints file does not specify the trust domain.
pub fn node_config() -> NodeOptions {
    NodeOptions { identity: IDENTITY_CONFIG.to_owned(), prepare: write_all, ..NodeOptions::default() }
}

/// Writes the CA bundle, and a certificate and key for each default workload.
pub fn write_all(dir: &Path, ca: &DevCa) {
    fs::create_dir(dir.join("svids")).unwrap();
    fs::write(dir.join("svids/bundle.pem"), ca.certificate_pem()).unwrap();
    ["x", "service-a", "b"].iter().for_each(|workload| write_pair(dir, workload, &issue_for(ca, workload)));
}

/// Issues a new SVID for `workload`.
pub fn issue_for(ca: &DevCa, workload: &str) -> IssuedCertificate {
    issue_cert(ca, &format!("spiffe://prod.test/t/t/w/{workload}"), &format!("{workload}.t.nova"))
}

/// Issues an SVID for `workload` that is valid for one hour from `start`.
pub fn issue_for_one_hour(ca: &DevCa, workload: &str, start: SystemTime) -> IssuedCertificate {
    let id = SpiffeId::new(format!("spiffe://prod.test/t/t/w/{workload}")).unwrap();
    ca.issue_between(&id, &format!("{workload}.t.nova"), start, start + HOUR).unwrap()
}

/// Writes a workload's key and certificate. The two files briefly mismatch, during which the previous pair stays in
/// use.
pub fn write_pair(dir: &Path, workload: &str, issued: &IssuedCertificate) {
    let identity = PemIdentity { chain: issued.chain_pem(), key: issued.key_pem().to_string() };
    write_pem(dir, &format!("{workload}.t"), &identity);
}

/// Writes `<stem>.key` and `<stem>.crt`. The supervisor accepts the stems `WORKLOAD.TENANT` and `TENANT/WORKLOAD`.
pub fn write_pem(dir: &Path, stem: &str, identity: &PemIdentity) {
    write_file(dir, &format!("{stem}.key"), identity.key.as_bytes());
    write_file(dir, &format!("{stem}.crt"), identity.chain.as_bytes());
}

/// Atomically replaces a file, or an empty directory of the same name.
pub fn write_file(dir: &Path, name: &str, bytes: &[u8]) {
    let file = dir.join("svids").join(name);
    let temp = dir.join(format!("svids/{name}.new"));
    fs::write(&temp, bytes).unwrap();
    fs::set_permissions(&temp, fs::Permissions::from_mode(0o600)).unwrap();

    if file.is_dir() {
        fs::remove_dir(&file).unwrap();
    }

    fs::rename(temp, file).unwrap();
}
