//! Where SVIDs come from: `[identity] source`. Each source is a module here, and has its arm in [`IdentityConfig`]: its keys, its trust
//! domain and how it starts. Nothing else knows which sources there are.

mod dev;
mod files;
mod spire;

use std::path::PathBuf;
use std::sync::Arc;

use nova_daemon::causes;
use nova_daemon::config::value::{InvalidValueError, ParseResult, text};
use nova_daemon::config::{Section, value};
use toml::de::DeValue;

pub use self::dev::DevSource;
pub use self::files::FilesSource;
pub use self::spire::{SelectorTemplate, SpireConfig, SpireSource, SpireTiming};
use super::{DEV_TRUST_DOMAIN, DevCa, IdentityError, IdentitySource, TrustDomain};

/// The source, as `[identity]` says.
#[derive(Debug, Clone)]
pub enum IdentityConfig {
    /// Embedded CA; only in dev mode.
    Dev {
        /// Inherited descriptor with certificate and key (PEM) of the CA; none: a fresh CA in memory.
        ca_fd: Option<i32>,
        /// Where to write the CA's certificate for callers.
        bundle_out: Option<PathBuf>,
    },
    /// Certificates on disk.
    Files {
        /// Folder with `<workload>.<tenant>.crt`, `.key` and `bundle.pem`.
        dir: PathBuf,
        /// Whose SVIDs they are.
        trust_domain: String,
    },
    /// SPIRE's agent.
    Spire(SpireConfig),
}

/// The keys of each source.
const SOURCE_KEYS: [(&str, &[&str]); 3] = [
    ("dev", &["ca_fd", "bundle_out"]),
    ("files", &["dir", "trust_domain"]),
    ("spire", &["socket", "agent_uid", "selectors", "supervisor_id", "trust_domain"]),
];

impl IdentityConfig {
    /// Reads the keys of the source; `is_dev`: the node is a lab.
    pub fn read(section: &mut Section<'_>, is_dev: bool) -> Option<Self> {
        let sources = value::one_of(&["dev", "files", "spire"]);
        let remedy = "write \"spire\" or \"files\", or \"dev\" in a lab";
        let Some(source) = section.required("source", sources, remedy) else {
            SOURCE_KEYS.iter().for_each(|(_, keys)| section.ignore(keys));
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
                        "the dev identity source makes its own certificates and is refused in production",
                        "set mode = \"dev\" in [node] for a lab, or source = \"spire\" or \"files\"",
                    );
                }
                // 0 to 2 are the standard streams.
                let ca_fd = section.optional("ca_fd", value::id(3..=65_535)).and_then(|fd| i32::try_from(fd).ok());
                Some(Self::Dev { ca_fd, bundle_out: section.optional_file("bundle_out") })
            }
            "files" => {
                let dir = section.file("dir", "write the folder of the certificates");
                dir.zip(read_trust_domain(section)).map(|(dir, trust_domain)| Self::Files { dir, trust_domain })
            }
            _ => SpireConfig::read(section).map(Self::Spire),
        }
    }

    /// The node's own trust domain.
    #[must_use]
    pub fn trust_domain(&self) -> &str {
        match self {
            Self::Dev { .. } => DEV_TRUST_DOMAIN,
            Self::Files { trust_domain, .. } | Self::Spire(SpireConfig { trust_domain, .. }) => trust_domain,
        }
    }

    /// What `[identity] source` says.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Dev { .. } => "dev",
            Self::Files { .. } => "files",
            Self::Spire(_) => "spire",
        }
    }

    /// Whether the bundles of other trust domains come with the source.
    #[must_use]
    pub fn provides_federated_bundles(&self) -> bool {
        matches!(self, Self::Spire(_))
    }

    /// Starts the source; `is_dev`: the node is a lab.
    ///
    /// # Errors
    /// What is wrong with its input, and what to do.
    pub fn open(
        &self,
        is_dev: bool,
        dev_ca: impl FnOnce() -> Result<DevCa, String>,
    ) -> Result<Arc<dyn IdentitySource>, String> {
        let describe = |error: IdentityError| causes::format_error_chain(&error);
        Ok(match self {
            Self::Dev { .. } => Arc::new(DevSource::new(is_dev, dev_ca()?).map_err(describe)?),
            Self::Files { dir, trust_domain } => {
                Arc::new(TrustDomain::new(trust_domain).and_then(|domain| FilesSource::open(dir, domain)).map_err(describe)?)
            }
            Self::Spire(config) => Arc::new(SpireSource::new(config.clone(), SpireTiming::default()).map_err(describe)?),
        })
    }
}

fn read_trust_domain(section: &mut Section<'_>) -> Option<String> {
    section.required("trust_domain", parse_trust_domain, "write the trust domain of the SVIDs, without spiffe://")
}

/// The trust domain of certificates from files or SPIRE, as a value of the configuration; never that of the dev source, which anybody can
/// issue for.
///
/// # Errors
/// When it is none.
pub fn parse_trust_domain(value: &DeValue<'_>) -> ParseResult<String> {
    let text = text(value)?;
    if text == DEV_TRUST_DOMAIN {
        let remedy = "write the trust domain of your own CA, or set source = \"dev\" in a lab";
        return Err(InvalidValueError::new(format!("{text:?} belongs to the dev identity source"), remedy));
    }
    let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || matches!(b, b'.' | b'-' | b'_');
    if (1..=255).contains(&text.len()) && text.bytes().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err(InvalidValueError::new(format!("{text:?} is not a trust domain"), "use 1 to 255 of a-z, 0-9, '.', '-' and '_'"))
}
