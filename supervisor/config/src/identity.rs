//! The keys of `[identity]` that select and configure the source of SVIDs.

use std::path::PathBuf;

use nova_daemon::config::value::{InvalidValueError, ParseResult, text};
use nova_daemon::config::{Section, value};
use nova_model::DEV_TRUST_DOMAIN;
use nova_proto::ids::SpiffeId;
use toml::de::DeValue;

use crate::selector::SelectorTemplate;

/// The `[identity]` section of the configuration.
#[derive(Debug, Clone)]
pub enum IdentityConfig {
    /// The embedded CA. Allowed only in dev mode.
    Dev {
        /// An inherited file descriptor with the CA's certificate and key in PEM. If `None`, a CA is generated in
        /// memory.
        ca_fd: Option<i32>,
        /// Path to write the CA certificate to, for clients.
        bundle_out: Option<PathBuf>,
    },
    /// Certificates on disk.
    Files {
        /// Directory containing `<tenant>/<workload>.crt` or `<workload>.<tenant>.crt`, the matching `.key`, and `bundle.pem`.
        dir: PathBuf,
        trust_domain: String,
    },
    /// The SPIRE agent.
    Spire(SpireConfig),
}

/// The configuration keys accepted by each source.
const SOURCE_KEYS: [(&str, &[&str]); 3] = [
    ("dev", &["ca_fd", "bundle_out"]),
    ("files", &["dir", "trust_domain"]),
    ("spire", &["socket", "agent_uid", "selectors", "supervisor_id", "trust_domain"]),
];

impl IdentityConfig {
    /// Parses the section, adding a diagnostic to it for each problem. `is_dev` is whether the node is in dev mode.
    pub(crate) fn read(section: &mut Section<'_>, is_dev: bool) -> Option<Self> {
        let sources = value::one_of(&["dev", "files", "spire"]);
        let remedy = "use \"spire\" or \"files\", or \"dev\" in a lab";
        let Some(source) = section.required("source", sources, remedy) else {
            for (_, keys) in SOURCE_KEYS {
                section.ignore(keys);
            }

            return None;
        };

        let (selected, others): (Vec<_>, Vec<_>) = SOURCE_KEYS.iter().partition(|(name, _)| *name == source);
        let selected_keys: Vec<&str> = selected.iter().flat_map(|(_, keys)| *keys).copied().collect();
        for (name, keys) in others {
            let keys: Vec<&str> = keys.iter().filter(|key| !selected_keys.contains(key)).copied().collect();
            section.reject_without(&keys, &format!("source = \"{name}\""));
        }

        match source {
            "dev" => {
                if !is_dev {
                    section.reject(
                        "source",
                        "the dev identity source issues its own certificates and is not allowed in production",
                        "set mode = \"dev\" in [node] for a lab, or source = \"spire\" or \"files\"",
                    );
                }

                // 0 to 2 are the standard streams.
                let ca_fd = section.optional("ca_fd", value::id(3..=65_535)).and_then(|fd| i32::try_from(fd).ok());
                Some(Self::Dev { ca_fd, bundle_out: section.optional_file("bundle_out") })
            }
            "files" => {
                let dir = section.file("dir", "set it to the directory that contains the certificates");
                dir.zip(read_trust_domain(section)).map(|(dir, trust_domain)| Self::Files { dir, trust_domain })
            }
            _ => SpireConfig::read(section).map(Self::Spire),
        }
    }

    /// Returns the node's own trust domain.
    pub fn trust_domain(&self) -> &str {
        match self {
            Self::Dev { .. } => DEV_TRUST_DOMAIN,
            Self::Files { trust_domain, .. } | Self::Spire(SpireConfig { trust_domain, .. }) => trust_domain,
        }
    }

    /// Returns the value of `[identity] source`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Dev { .. } => "dev",
            Self::Files { .. } => "files",
            Self::Spire(_) => "spire",
        }
    }

    /// Returns whether the source also supplies federated trust bundles.
    pub(crate) fn provides_federated_bundles(&self) -> bool {
        matches!(self, Self::Spire(_))
    }
}

/// Configuration of the SPIRE identity source.
#[derive(Debug, Clone)]
pub struct SpireConfig {
    /// The agent's admin socket.
    pub socket: PathBuf,
    /// The uid that must be serving the socket. Root is always accepted.
    pub agent_uid: u32,
    /// The trust domain of the node's workloads.
    pub trust_domain: String,
    /// Templates for the selectors that identify a workload to the agent.
    pub selectors: Vec<SelectorTemplate>,
    /// The SPIFFE ID that the supervisor's own JWT-SVID must have. If `None`, any non-workload ID is accepted.
    pub supervisor_id: Option<SpiffeId>,
}

impl SpireConfig {
    fn read(section: &mut Section<'_>) -> Option<Self> {
        let remedy = "set it to the agent's admin_socket_path, such as \"/run/spire/agent/private/admin.sock\"";
        let socket = section.file("socket", remedy).and_then(|path| section.check_socket_path("socket", path));
        let agent_uid = section.optional("agent_uid", value::id(0..=u32::MAX - 1)).unwrap_or(0);
        let trust_domain = read_trust_domain(section);

        let mut selectors = section.list("selectors", SelectorTemplate::parse);
        if selectors.is_empty() {
            selectors.push(SelectorTemplate::default());
        }

        let supervisor_id = section.optional("supervisor_id", parse_spiffe_id);
        Some(Self { socket: socket?, agent_uid, trust_domain: trust_domain?, selectors, supervisor_id })
    }
}

fn parse_spiffe_id(value: &DeValue<'_>) -> ParseResult<SpiffeId> {
    let remedy =
        "use the ID of the supervisor's own registration entry, such as \"spiffe://prod.example/nova/supervisor\"";
    SpiffeId::new(text(value)?).map_err(|error| InvalidValueError::new(error.to_string(), remedy))
}

fn read_trust_domain(section: &mut Section<'_>) -> Option<String> {
    section.required("trust_domain", parse_trust_domain, "set it to the trust domain of the SVIDs, without spiffe://")
}

/// Parses a trust domain from the configuration.
///
/// # Errors
/// Fails for an invalid name and for the dev source's domain, in which anyone can issue certificates.
pub(crate) fn parse_trust_domain(value: &DeValue<'_>) -> ParseResult<String> {
    let text = text(value)?;
    if text == DEV_TRUST_DOMAIN {
        let remedy = "use the trust domain of your own CA, or set source = \"dev\" in a lab";
        return Err(InvalidValueError::new(format!("{text:?} is reserved for the dev identity source"), remedy));
    }

    let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || matches!(b, b'.' | b'-' | b'_');
    if (1..=255).contains(&text.len()) && text.bytes().all(is_allowed) {
        return Ok(text.to_owned());
    }

    let remedy = "use 1 to 255 characters from a-z, 0-9, '.', '-' and '_'";
    Err(InvalidValueError::new(format!("{text:?} is not a trust domain"), remedy))
}
