//! URLs of the services that the supervisor fetches from: `https://`, `http://` on loopback, or `unix://`.

use std::path::PathBuf;

/// Maximum URL length, close to the limit of common servers.
const MAX_URL_LEN: usize = 2048;
/// The longest path that fits in `sun_path` with its terminating NUL.
const MAX_SOCKET_PATH_LEN: usize = 107;

/// The URL of a bundle server, JWKS endpoint or credential store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceUrl {
    pub transport: ServiceTransport,
    /// Value of the `Host` header.
    pub authority: String,
    /// Path and query.
    pub path: String,
}

/// The transport to a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceTransport {
    Unix(PathBuf),
    /// Plaintext over TCP, on loopback only.
    Plain {
        host: String,
        port: u16,
    },
    Tls {
        /// The name that the server's certificate must match.
        host: String,
        port: u16,
    },
}

/// An invalid URL. Each message completes a sentence whose subject is the URL.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UrlError {
    #[error("is not a URL of at most 2048 visible ASCII characters without a fragment")]
    Syntax,
    #[error("is neither https:// nor http:// nor unix://")]
    Scheme,
    #[error("has no path")]
    MissingPath,
    #[error("contains user information: passwords do not belong in this file")]
    UserInfo,
    #[error("has no host")]
    MissingHost,
    #[error("uses plaintext to a remote host")]
    Plaintext,
    #[error("has a path")]
    UnexpectedPath,
    #[error("has no request path, as in unix:///run/x.sock:/bundles/node-1")]
    MissingRequestPath,
    #[error("has no absolute socket path of at most 107 bytes")]
    SocketPath,
}

pub(crate) fn parse(text: &str) -> Result<ServiceUrl, UrlError> {
    if text.len() > MAX_URL_LEN || !text.bytes().all(|byte| byte.is_ascii_graphic()) || text.contains('#') {
        return Err(UrlError::Syntax);
    }
    if let Some(rest) = text.strip_prefix("unix://") {
        return parse_unix(rest);
    }

    let (tls, rest) = strip_http_scheme(text).ok_or(UrlError::Scheme)?;
    let (authority, path) = rest.split_at(rest.find('/').ok_or(UrlError::MissingPath)?);
    if authority.contains('@') {
        return Err(UrlError::UserInfo);
    }

    let parsed = nova_model::host::Authority::parse(authority).map_err(|_| UrlError::MissingHost)?;
    let host = parsed.host().as_str().to_owned();

    let port = parsed.port_or(if tls { 443 } else { 80 });
    let transport = if tls { ServiceTransport::Tls { host, port } } else { ServiceTransport::Plain { host, port } };
    match &transport {
        ServiceTransport::Plain { host, .. } if !is_loopback(host) => Err(UrlError::Plaintext),
        _ => Ok(ServiceUrl { transport, authority: authority.to_owned(), path: path.to_owned() }),
    }
}

/// Parses a base URL without a path. The request path is appended later.
pub(crate) fn parse_server(text: &str) -> Result<ServiceUrl, UrlError> {
    let root_path = if text.starts_with("unix://") { ":/" } else { "/" };
    let url = parse(&format!("{}{root_path}", text.trim_end_matches('/')))?;
    if url.path == "/" { Ok(url) } else { Err(UrlError::UnexpectedPath) }
}

/// Strips `https://` or `http://`, and returns whether the scheme uses TLS along with the remainder.
pub(crate) fn strip_http_scheme(text: &str) -> Option<(bool, &str)> {
    let tls = text.strip_prefix("https://").map(|rest| (true, rest));
    tls.or_else(|| text.strip_prefix("http://").map(|rest| (false, rest)))
}

fn parse_unix(rest: &str) -> Result<ServiceUrl, UrlError> {
    let (socket, path) = rest.split_once(":/").ok_or(UrlError::MissingRequestPath)?;
    if !socket.starts_with('/') || socket.len() > MAX_SOCKET_PATH_LEN {
        return Err(UrlError::SocketPath);
    }
    let transport = ServiceTransport::Unix(PathBuf::from(socket));
    Ok(ServiceUrl { transport, authority: "localhost".to_owned(), path: format!("/{path}") })
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_remote_plaintext_and_malformed_urls() {
        for bad in [
            "",
            "bundle.tar.gz",
            "ftp://h/b",
            "http://example.com/b",
            "http://10.0.0.1/b",
            "https://h",
            "https:///b",
            "https://user:secret@h/b",
            "https://h/b#x",
            "https://h/a b",
            "unix:///run/x.sock",
            "unix://run/x.sock:/b",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn rejects_path_in_server_url() {
        for (text, authority) in [
            ("https://vault.example:8200", "vault.example:8200"),
            ("https://vault.example/", "vault.example"),
            ("unix:///run/vault/agent.sock", "localhost"),
        ] {
            let url = parse_server(text).unwrap();
            assert_eq!((url.authority.as_str(), url.path.as_str()), (authority, "/"), "{text}");
        }
        for bad in ["https://h/v1", "https://h?a=b", "unix:///run/x.sock:/v1", "unix://x.sock", "vault.example:8200"] {
            assert!(parse_server(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn parses_each_scheme() {
        let https = parse("https://bundles.example:8443/v1/node-1?a=b").unwrap();
        assert_eq!(https.transport, ServiceTransport::Tls { host: "bundles.example".to_owned(), port: 8443 });
        assert_eq!((https.authority.as_str(), https.path.as_str()), ("bundles.example:8443", "/v1/node-1?a=b"));

        let http = parse("http://127.0.0.1:8181/b").unwrap();
        assert_eq!(http.transport, ServiceTransport::Plain { host: "127.0.0.1".to_owned(), port: 8181 });

        let unix = parse("unix:///run/nova/bundles.sock:/v1/node-1").unwrap();
        assert_eq!(unix.transport, ServiceTransport::Unix("/run/nova/bundles.sock".into()));
        assert_eq!(unix.path, "/v1/node-1");
    }
}
