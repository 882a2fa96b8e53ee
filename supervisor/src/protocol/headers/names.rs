//! Header name classification, including the variant spellings that apps treat as equivalent.

use std::sync::OnceLock;

use http::HeaderName;
use nova_engine::method_guard::NormalizedName;

/// Returns whether a header is hop-by-hop even if `Connection` does not list it.
pub(super) fn is_hop_by_hop(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection" | "keep-alive" | "proxy-connection" | "te" | "transfer-encoding" | "upgrade" | "http2-settings"
    )
}

/// Returns the normalized form of `name` that is used for matching.
pub(super) fn normalize(name: &HeaderName) -> NormalizedName<'_> {
    NormalizedName::new(name.as_str())
}

/// Headers that apps trust for the caller's identity, address or original path. Only the supervisor and a port's
/// trusted proxies may set them.
///
/// Proxies in front of us set the path headers legitimately, so these are stripped rather than rejected. Servers such
/// as gunicorn derive the app's path from `Script-Name` and `Path-Info`.
///
/// A trailing `*` matches any suffix. Entries are sorted by the text before it, and no entry matches another.
///
/// Headers that carry a client's own credentials to external hosts are deliberately absent, despite their similar
/// names: `X-Auth-Token`, `X-Auth-Key`, `CF-Access-Client-Id`, `X-Goog-Api-Key`, `Fastly-Key`.
#[rustfmt::skip]
const IDENTITY_HEADERS: [&str; 136] = [
    "-wsru", "ali-cdn-real-ip", "cdn-real-ip", "cdn-src-ip", "cf-access-authenticated-*", "cf-access-jwt-assertion",
    "cf-connecting-*", "cf-ipcountry", "cf-pseudo-ipv4", "cf-visitor", "client-cert*", "client-ip", "cloudfront-forwarded-proto",
    "cloudfront-viewer-*", "disguised-host", "do-connecting-ip", "eppn", "fastly-client-ip", "fastly-ssl", "fastly-temp-xff",
    "fly-client-ip", "fly-forwarded-*", "forwarded", "front-end-https", "incap-client-ip", "iv-creds", "iv-groups",
    "iv-remote-address", "iv-user", "kubeflow-userid", "l5d-*", "oam-remote-user*", "oidc-*", "path-info", "path-translated",
    "remote-addr", "remote-email", "remote-groups", "remote-name", "remote-user", "remote-user-*", "script-name", "shib-*",
    "sm-user", "sm-userdn", "smuser", "spiffe-id", "ssl-*", "tailscale-app-capabilities", "tailscale-user-*",
    "teleport-jwt-assertion", "tls-client-*", "true-client-ip", "wl-proxy-*", "x-amzn-lattice-*", "x-amzn-mtls-*",
    "x-amzn-oidc-*", "x-amzn-source-vpc", "x-anonymous-consumer", "x-apigateway-api-userinfo", "x-appengine-*",
    "x-arr-clientcert", "x-arr-ssl", "x-auth-groups", "x-auth-request-*", "x-auth-roles", "x-auth-subject", "x-auth-userid",
    "x-auth-username", "x-authenticated-*", "x-authentik-*", "x-azure-clientip", "x-azure-fdid", "x-azure-requestchain",
    "x-azure-socketip", "x-cdn-src-ip", "x-client-cert*", "x-client-dn", "x-client-ip", "x-client-port", "x-client-verify",
    "x-clientcert*", "x-cluster-client-ip", "x-consumer-custom-id", "x-consumer-groups", "x-consumer-id", "x-consumer-username",
    "x-credential-identifier", "x-credential-username", "x-endpoint-api-userinfo", "x-envoy-*", "x-forwarded", "x-forwarded-*",
    "x-goog-authenticated-user-*", "x-goog-iap-jwt-assertion", "x-host", "x-http-host-override", "x-jwt-assertion",
    "x-ms-client-principal*", "x-ms-token-*", "x-nf-client-connection-ip", "x-nova", "x-nova-*", "x-original-forwarded-for",
    "x-original-host", "x-original-method", "x-original-uri", "x-original-url", "x-originating-*", "x-pomerium-claim-*",
    "x-pomerium-jwt-assertion", "x-proxiedentitieschain", "x-proxy-user", "x-proxyuser-ip", "x-real-client-ip", "x-real-ip",
    "x-real-port", "x-remote-*", "x-rewrite-url", "x-rh-identity", "x-scheme", "x-spiffe-*", "x-ssl-*", "x-sucuri-clientip",
    "x-tls-client-*", "x-token-subject", "x-token-user-*", "x-true-client-ip", "x-url-scheme", "x-userinfo",
    "x-vercel-forwarded-for", "x-vercel-ip-*", "x-vercel-proxied-for", "x-vouch-*", "x-webauth-*", "x-webobjects-*",
];

/// Additional identity headers from the configuration.
static EXTRA_IDENTITY_HEADERS: OnceLock<Vec<String>> = OnceLock::new();

/// Registers additional identity headers for the whole process. A trailing `*` matches any suffix.
///
/// Call this once, before serving any traffic.
pub fn register_identity_headers(names: &[String]) {
    // Only tests call this twice, with the same names.
    let _ = EXTRA_IDENTITY_HEADERS.set(names.iter().map(|name| name.to_ascii_lowercase()).collect());
}

/// Returns whether the normalized `name` is an identity header.
pub(super) fn is_identity(name: &str) -> bool {
    let matches_entry = |entry: &str| match entry.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == entry,
    };

    // The only candidate is the last entry that does not sort after `name`.
    let end = IDENTITY_HEADERS.partition_point(|entry| entry.bytes().take_while(|byte| *byte != b'*').le(name.bytes()));
    let candidate = end.checked_sub(1).and_then(|index| IDENTITY_HEADERS.get(index));
    candidate.is_some_and(|entry| matches_entry(entry))
        || EXTRA_IDENTITY_HEADERS.get().is_some_and(|extra| extra.iter().any(|entry| matches_entry(entry)))
}

/// Returns whether `name` is a `Proxy-*` header or `Proxy`, which CGI exposes as `HTTP_PROXY` (httpoxy).
pub(super) fn is_proxy_header(name: &str) -> bool {
    name == "proxy" || name.starts_with("proxy-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_sorted_without_overlaps() {
        let prefix = |entry: &'static str| entry.trim_end_matches('*');
        for pair in IDENTITY_HEADERS.windows(2) {
            assert!(prefix(pair[0]) < prefix(pair[1]), "{pair:?}");
            assert!(!pair[0].ends_with('*') || !pair[1].starts_with(prefix(pair[0])), "{pair:?}");
        }
        assert!(IDENTITY_HEADERS.iter().all(|entry| is_identity(prefix(entry))));
    }
}
