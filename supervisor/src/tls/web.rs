//! The system's Web PKI roots.

use std::sync::LazyLock;

use rustls::RootCertStore;

static WEB_ROOTS: LazyLock<WebRoots> = LazyLock::new(WebRoots::load);

/// Trust anchors for external hosts whose rule has no `ca`.
struct WebRoots {
    store: RootCertStore,
    warning: Option<&'static str>,
}

/// Returns a warning for the operator about the system's roots, if any. The first call loads them.
pub fn web_roots_warning() -> Option<&'static str> {
    WEB_ROOTS.warning
}

pub(super) fn web_roots() -> &'static RootCertStore {
    &WEB_ROOTS.store
}

impl WebRoots {
    fn load() -> Self {
        let mut store = RootCertStore::empty();
        let (usable, _) = store.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if usable > 0 {
            return Self { store, warning: None };
        }

        // Do not fall back to the built-in roots if the operator has configured a location explicitly.
        if ["SSL_CERT_FILE", "SSL_CERT_DIR"].iter().any(|name| std::env::var_os(name).is_some()) {
            let warning = "no CA certificates found via SSL_CERT_FILE or SSL_CERT_DIR: external hosts are trusted only \
                 if their rule has a `ca`";
            return Self { store, warning: Some(warning) };
        }

        let built_in = webpki_roots::TLS_SERVER_ROOTS.iter().cloned().collect();
        let warning = "no system CA certificates found: using the built-in Web PKI roots; install ca-certificates";
        Self { store: built_in, warning: Some(warning) }
    }
}
