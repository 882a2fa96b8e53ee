//! The system's Web PKI roots.

use std::sync::LazyLock;

use nova_identity::{HostRoots, RootSet};

static WEB_ROOTS: LazyLock<WebRoots> = LazyLock::new(WebRoots::load);

/// Trust anchors for external hosts whose rule has no `ca`.
struct WebRoots {
    /// `None` selects the built-in roots.
    system: Option<RootSet>,
    warning: Option<&'static str>,
}

/// Returns a warning for the operator about the system's roots, if any. The first call loads them.
pub fn web_roots_warning() -> Option<&'static str> {
    WEB_ROOTS.warning
}

pub(super) fn web_roots() -> HostRoots<'static> {
    WEB_ROOTS.system.as_ref().map_or(HostRoots::BuiltIn(webpki_roots::TLS_SERVER_ROOTS), HostRoots::Custom)
}

impl WebRoots {
    fn load() -> Self {
        let system = RootSet::from_system(rustls_native_certs::load_native_certs().certs);
        if system.is_some() {
            return Self { system, warning: None };
        }

        // Do not fall back to the built-in roots if the operator has configured a location explicitly.
        if ["SSL_CERT_FILE", "SSL_CERT_DIR"].iter().any(|name| std::env::var_os(name).is_some()) {
            let warning = "no CA certificates found via SSL_CERT_FILE or SSL_CERT_DIR: external hosts are trusted only \
                 if their rule has a `ca`";
            return Self { system: Some(RootSet::default()), warning: Some(warning) };
        }

        let warning = "no system CA certificates found: using the built-in Web PKI roots; install ca-certificates";
        Self { system: None, warning: Some(warning) }
    }
}
