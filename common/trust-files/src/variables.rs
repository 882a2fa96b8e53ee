//! The environment variables that name the trust files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use nova_proto::trust::SYSTEM_BUNDLE_PATHS;

/// Variable that points to an image's CA bundle in a non-standard location.
pub const ROOTS_VARIABLE: &str = "SSL_CERT_FILE";
const GIT_VARIABLE: &str = "GIT_SSL_CAINFO";
/// Variables that replace a program's root certificates.
pub const BUNDLE_VARIABLES: [&str; 14] = [
    ROOTS_VARIABLE,
    "CURL_CA_BUNDLE",
    "REQUESTS_CA_BUNDLE",
    GIT_VARIABLE,
    "AWS_CA_BUNDLE",
    "PIP_CERT",
    "CARGO_HTTP_CAINFO",
    "npm_config_cafile",
    "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
    "HTTPLIB2_CA_CERTS",
    "PERL_LWP_SSL_CA_FILE",
    "NIX_SSL_CERT_FILE",
    "HEX_CACERTS_PATH",
    "CLOUDSDK_CORE_CUSTOM_CA_CERTS_FILE",
];
/// Variables that add to a program's root certificates.
pub const CA_VARIABLES: [&str; 2] = ["NODE_EXTRA_CA_CERTS", "DENO_CERT"];

/// The trust files installed for the app.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustFiles {
    dir: PathBuf,
}

impl TrustFiles {
    /// Describes the files that the app sees in `dir`.
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned() }
    }

    /// Returns the files in `dir`, if they have been installed.
    pub fn find(dir: &Path) -> Option<Self> {
        dir.join("bundle.pem").symlink_metadata().is_ok().then(|| Self { dir: dir.to_owned() })
    }

    /// Adds the variables that name the trust files, except those that are set already.
    pub fn add_to(&self, variables: &mut BTreeMap<String, String>) {
        let file = |name| self.dir.join(name).display().to_string();
        let bundle = BUNDLE_VARIABLES.map(|variable| (variable, file("bundle.pem")));
        let ca = CA_VARIABLES.map(|variable| (variable, file("ca.pem")));

        // Git reads the system bundle by itself, and its variable would override `http.sslCAInfo`.
        let target = self.dir.join("bundle.pem").read_link().unwrap_or_default();
        let is_system_bundle = SYSTEM_BUNDLE_PATHS.map(Path::new).contains(&target.as_path());

        for (variable, value) in bundle.into_iter().chain(ca) {
            if !is_system_bundle || variable != GIT_VARIABLE {
                variables.entry(variable.to_owned()).or_insert(value);
            }
        }
    }

    /// Serializes all variables that name the trust files.
    pub fn to_json(&self) -> serde_json::Result<Vec<u8>> {
        let mut variables = BTreeMap::from([("JAVA_TOOL_OPTIONS".to_owned(), self.java_options())]);
        self.add_to(&mut variables);
        serde_json::to_vec(&variables)
    }

    /// Returns the system properties that select the trust store.
    pub fn java_options(&self) -> String {
        let store = self.dir.join("truststore.p12");
        format!("-Djavax.net.ssl.trustStore={} -Djavax.net.ssl.trustStoreType=PKCS12", store.display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_configured_variables() {
        let mut variables = BTreeMap::from([("SSL_CERT_FILE".to_owned(), "/own.pem".to_owned())]);
        TrustFiles { dir: "/run/nova/trust".into() }.add_to(&mut variables);
        assert_eq!(variables["SSL_CERT_FILE"], "/own.pem");
        assert_eq!(variables["REQUESTS_CA_BUNDLE"], "/run/nova/trust/bundle.pem");
        assert_eq!(variables["NODE_EXTRA_CA_CERTS"], "/run/nova/trust/ca.pem");
        assert!(!variables.contains_key("SSL_CERT_DIR"));
    }
}
