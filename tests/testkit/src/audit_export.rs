//! The examples of `docs/operations/audit-export.md`.

use crate::workspace_root;

/// A script that creates the guide's TLS files. One certificate is the CA, the client and the server on loopback.
pub const CREATE_TLS_FILES: &str = "
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=audit \
    -addext subjectAltName=IP:127.0.0.1 -keyout tls.key -out tls.crt
cp tls.crt ca.crt
";

/// Returns the first code block of a section, with the receiver on loopback.
pub fn example(heading: &str) -> String {
    let guide = std::fs::read_to_string(workspace_root().join("docs/operations/audit-export.md")).unwrap();
    let (_, section) = guide.split_once(&format!("\n## {heading}\n")).unwrap();
    let block = section.split("```").nth(1).unwrap();
    let (_language, code) = block.split_once('\n').unwrap();

    code.replace("audit.example.com", "127.0.0.1").replace("0.0.0.0", "127.0.0.1")
}
