//! The files and variables through which an app trusts the supervisor's TLS interception CAs.
//!
//! `nova-init` writes them in a guest, and the node agent writes them for the containers of a Kata pod.
//!
//! | File | Contents | Used by |
//! |---|---|---|
//! | `ca.pem` | interception CAs | Node.js and Deno, which keep their own roots |
//! | `bundle.pem` | image roots and CAs | OpenSSL, Python, curl, git and others |
//! | `truststore.p12` | image roots and CAs | Java |
//! | `system.pem` | mounted over the image's bundle | GnuTLS and others |
//! | `variables.json` | variables that name the files | the node agent, in service mode |

mod dir;
mod node;
mod pem;
mod store;
mod variables;

pub use self::dir::TrustDir;
pub use self::node::install_exported;
pub use self::pem::{certificates, read_certificates};
pub use self::variables::{BUNDLE_VARIABLES, CA_VARIABLES, ROOTS_VARIABLE, TrustFiles};
