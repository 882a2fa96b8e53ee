//! Header name classification, including the variant spellings that apps treat as equivalent.

use std::sync::OnceLock;

use nova_engine::method_guard::OVERRIDE_HEADERS;

/// Maps letters to lower case, and everything except letters and digits to `-`, as
/// [`nova_engine::method_guard::NormalizedName`] does.
const NORMALIZED: [u8; 256] = {
    let mut table = [b'-'; 256];
    let mut byte = 0_u8;
    while byte < 128 {
        if byte.is_ascii_alphanumeric() {
            table[byte as usize] = byte.to_ascii_lowercase();
        }
        byte += 1;
    }

    table
};

/// Returns whether a header is hop-by-hop even if `Connection` does not list it.
pub(super) fn is_hop_by_hop(name: &[u8]) -> bool {
    const NAMES: [&str; 7] =
        ["connection", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade", "http2-settings"];
    NAMES.iter().any(|listed| name.eq_ignore_ascii_case(listed.as_bytes()))
}

/// Returns whether two names are spellings of the same one.
pub(super) fn is_equivalent(name: &[u8], other: &str) -> bool {
    name.len() == other.len() && has_prefix(name, other)
}

/// Returns whether `name` starts with some spelling of `prefix`.
pub(super) fn has_prefix(name: &[u8], prefix: &str) -> bool {
    name.len() >= prefix.len() && normalize(name).zip(normalize(prefix.as_bytes())).all(|(left, right)| left == right)
}

fn normalize(name: &[u8]) -> impl Iterator<Item = u8> {
    name.iter().map(|byte| NORMALIZED[usize::from(*byte)])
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

/// A filter for the first two characters of [`IDENTITY_HEADERS`], by the low five bits of each. It spares most standard
/// headers the search.
const IDENTITY_INITIALS: [u32; 32] = {
    let mut initials = [0; 32];
    let mut index = 0;
    while index < IDENTITY_HEADERS.len() {
        let entry = IDENTITY_HEADERS[index].as_bytes();
        initials[entry[0] as usize % 32] |= 1 << (entry[1] % 32);
        index += 1;
    }

    initials
};

/// Additional identity headers from the configuration.
static EXTRA_IDENTITY_HEADERS: OnceLock<Vec<String>> = OnceLock::new();

/// Registers additional identity headers for the whole process. A trailing `*` matches any suffix.
///
/// Call this once, before serving any traffic.
pub fn register_identity_headers(names: &[String]) {
    // Only tests call this twice, with the same names.
    let _ = EXTRA_IDENTITY_HEADERS.set(names.iter().map(|name| name.to_ascii_lowercase()).collect());
}

/// Returns whether `name` is some spelling of an identity header.
pub(super) fn is_identity(name: &[u8]) -> bool {
    let matches_entry = |entry: &str| match entry.strip_suffix('*') {
        Some(prefix) => has_prefix(name, prefix),
        None => is_equivalent(name, entry),
    };

    identity_candidate(name).is_some_and(matches_entry)
        || EXTRA_IDENTITY_HEADERS.get().is_some_and(|extra| extra.iter().any(|entry| matches_entry(entry)))
}

/// Returns the only entry of [`IDENTITY_HEADERS`] that can match: the last one that does not sort after `name`.
fn identity_candidate(name: &[u8]) -> Option<&'static str> {
    let mut initials = normalize(name).map(|byte| usize::from(byte % 32));
    let first = initials.next()?;
    let second = initials.next()?;
    if IDENTITY_INITIALS[first] & (1 << second) == 0 {
        return None;
    }

    let end =
        IDENTITY_HEADERS.partition_point(|entry| entry.bytes().take_while(|byte| *byte != b'*').le(normalize(name)));
    IDENTITY_HEADERS.get(end.checked_sub(1)?).copied()
}

/// Returns whether `name` is a `Proxy-*` header or `Proxy`, which CGI exposes as `HTTP_PROXY` (httpoxy).
pub(super) fn is_proxy_header(name: &[u8]) -> bool {
    is_equivalent(name, "proxy") || has_prefix(name, "proxy-")
}

/// Returns whether `name` is some spelling of `X-HTTP-Method-Override` or its equivalents.
pub(super) fn is_override_header(name: &[u8]) -> bool {
    OVERRIDE_HEADERS.iter().any(|listed| is_equivalent(name, listed))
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
        assert!(IDENTITY_HEADERS.iter().all(|entry| is_identity(prefix(entry).as_bytes())));
        assert!(IDENTITY_HEADERS.iter().all(|entry| prefix(entry).len() >= 2));
    }

    #[test]
    fn normalizes_like_engine() {
        let name: String = ('!'..='~').collect();
        let lower = name.to_ascii_lowercase();
        let expected = nova_engine::method_guard::NormalizedName::new(&lower);
        assert!(normalize(name.as_bytes()).eq(expected.bytes()));
    }
}
