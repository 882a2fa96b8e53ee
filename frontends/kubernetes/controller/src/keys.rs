//! The controller's signing key and SVID CA, which are stored in a Secret, and their public halves.
//!
//! | Entry | Contents |
//! |---|---|
//! | `signing.key` | Signs bundles and profiles |
//! | `signing-*.key` | Optional. Nodes also trust these, for rotation |
//! | `ca.key`, `ca.crt` | Signs SVIDs. An intermediate is followed by its issuers |
//! | `roots.crt` | Optional. The roots that nodes trust, instead of the last certificate of `ca.crt` |

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use nova_bundle::{SigningKey, VerifyKeys};
use nova_kube_api::names::{KEYS_SECRET, TRUST_CONFIG_MAP, TRUST_KEYS, TRUST_ROOTS};
use nova_proto::ids::{SpiffeId, WorkloadKey};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType,
};
use sha2::{Digest, Sha256};
use x509_parser::pem::Pem;
use zeroize::Zeroizing;

pub(crate) const MANAGER: &str = "nova-controller";
const CA_LIFETIME: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// Certificates are backdated by a tenth of their lifetime, up to this, because the clocks of nodes differ.
const MAX_BACKDATING: Duration = Duration::from_secs(300);

/// The keys that all replicas share.
pub struct Keys {
    /// The key that signs bundles and profiles.
    pub signing: SigningKey,
    /// ID under which nodes know that key.
    pub key_id: String,
    pub(crate) verify_keys: VerifyKeys,
    ca: Authority,
}

struct Authority {
    issuer: Issuer<'static, KeyPair>,
    not_after: SystemTime,
    /// PEM certificates that follow each SVID.
    intermediates: String,
    /// PEM certificates that nodes trust.
    roots: String,
}

/// An error loading or creating the keys.
#[derive(Debug, thiserror::Error)]
pub enum KeysError {
    /// A request to the API server failed.
    #[error("failed to read or create the Secret {KEYS_SECRET}")]
    Api(#[from] kube::Error),
    /// Key generation failed.
    #[error("failed to generate keys")]
    Generate(#[from] rcgen::Error),
    /// The named entry of the Secret is unusable.
    #[error("{0} of the Secret {KEYS_SECRET} {1}; correct it")]
    Invalid(String, &'static str),
}

/// The entries of the Secret.
struct Entries(BTreeMap<String, Zeroizing<Vec<u8>>>);

impl Keys {
    /// Reads the Secret, and creates it if it does not exist. Of concurrent callers, the first writer wins.
    pub async fn load_or_create(client: &Client, namespace: &str) -> Result<Self, KeysError> {
        let secrets = Api::<Secret>::namespaced(client.clone(), namespace);
        if let Some(secret) = secrets.get_opt(KEYS_SECRET).await? {
            return Self::parse(secret);
        }

        let generated = generate()?;
        let secret = match secrets.create(&PostParams::default(), &generated).await {
            Err(kube::Error::Api(status)) if status.is_already_exists() => secrets.get(KEYS_SECRET).await?,
            created => created?,
        };
        Self::parse(secret)
    }

    #[cfg(test)]
    pub(crate) fn for_tests() -> Self {
        Self::parse(generate().unwrap()).unwrap()
    }

    fn parse(secret: Secret) -> Result<Self, KeysError> {
        let entries = Entries(secret.data.into_iter().flatten().map(|(name, data)| (name, data.0.into())).collect());

        let mut verify_keys = VerifyKeys::default();
        for name in entries.0.keys().filter(|name| name.starts_with("signing-") && name.ends_with(".key")) {
            entries.signing_key(name, &mut verify_keys)?;
        }
        let (signing, key_id) = entries.signing_key("signing.key", &mut verify_keys)?;

        let ca = entries.authority()?;
        Ok(Self { signing, key_id, verify_keys, ca })
    }

    /// Creates or repairs the ConfigMap with the public halves.
    pub(crate) async fn publish(&self, client: &Client, namespace: &str) -> Result<(), kube::Error> {
        let data = [(TRUST_KEYS.to_owned(), self.verify_keys.to_json()), (TRUST_ROOTS.into(), self.ca.roots.clone())];
        let trust = ConfigMap { metadata: metadata(TRUST_CONFIG_MAP), data: Some(data.into()), ..Default::default() };

        let config_maps = Api::<ConfigMap>::namespaced(client.clone(), namespace);
        config_maps.patch(TRUST_CONFIG_MAP, &PatchParams::apply(MANAGER).force(), &Patch::Apply(trust)).await?;
        Ok(())
    }

    /// Signs an X.509-SVID that does not outlive the CA, and returns its chain in PEM format.
    pub(crate) fn issue_svid(
        &self,
        key: &impl PublicKeyData,
        workload: &WorkloadKey,
        id: &SpiffeId,
        lifetime: Duration,
    ) -> Result<String, rcgen::Error> {
        let uri = SanType::URI(id.as_str().try_into()?);
        let host = format!("{}.{}.nova", workload.name, workload.tenant);
        let dns_name = SanType::DnsName(host.try_into()?);

        let mut params = params(workload.name.as_str(), lifetime);
        params.not_after = params.not_after.min(self.ca.not_after.into());
        params.subject_alt_names = vec![uri, dns_name];
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;

        let leaf = params.signed_by(key, &self.ca.issuer)?;
        Ok(leaf.pem() + &self.ca.intermediates)
    }
}

impl Entries {
    fn text(&self, name: &str) -> Result<&str, KeysError> {
        let text = self.0.get(name).and_then(|bytes| std::str::from_utf8(bytes).ok());
        text.ok_or_else(|| KeysError::Invalid(name.to_owned(), "is missing or is not PEM"))
    }

    fn key_pair(&self, name: &str) -> Result<KeyPair, KeysError> {
        let pem = self.text(name)?;
        // The parser's error may quote the key.
        KeyPair::from_pem(pem).map_err(|_| KeysError::Invalid(name.to_owned(), "is not a PEM private key"))
    }

    /// Returns a signing key and its ID, and adds its public half to `verify_keys`.
    fn signing_key(&self, name: &str, verify_keys: &mut VerifyKeys) -> Result<(SigningKey, String), KeysError> {
        let pem = self.text(name)?;
        let key = SigningKey::from_pem(pem.as_bytes())
            .map_err(|_| KeysError::Invalid(name.to_owned(), "is not a PKCS#8 P-256, Ed25519 or RSA key"))?;

        let pair = self.key_pair(name)?;
        let id = hex::encode(&Sha256::digest(pair.public_key_raw())[..8]);
        verify_keys.insert(&id, key.algorithm(), pair.public_key_pem());
        Ok((key, id))
    }

    /// Returns the certificates of an entry, each in PEM format. A key in the same entry must not be published.
    fn certificates(&self, name: &str) -> Result<Vec<String>, KeysError> {
        const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
        const END: &str = "-----END CERTIFICATE-----";
        let bodies = self.text(name)?.split(BEGIN).skip(1).filter_map(|rest| rest.split_once(END));
        let found: Vec<_> = bodies.map(|(body, _)| format!("{BEGIN}{body}{END}\n")).collect();
        if found.is_empty() { Err(KeysError::Invalid(name.to_owned(), "has no PEM certificate")) } else { Ok(found) }
    }

    fn authority(&self) -> Result<Authority, KeysError> {
        let invalid = |cause| KeysError::Invalid("ca.crt".to_owned(), cause);
        let chain = self.certificates("ca.crt")?;
        let key = self.key_pair("ca.key")?;

        let (pem, _) = Pem::read(std::io::Cursor::new(&chain[0])).map_err(|_| invalid("is malformed"))?;
        let certificate = pem.parse_x509().map_err(|_| invalid("is malformed"))?;
        if !certificate.is_ca() || *certificate.public_key().subject_public_key.data != *key.public_key_raw() {
            return Err(invalid("does not start with a CA certificate for ca.key"));
        }
        if !certificate.validity().is_valid() {
            return Err(invalid("has expired or is not valid yet"));
        }

        let (intermediates, roots) = if self.0.contains_key("roots.crt") {
            (chain.as_slice(), self.certificates("roots.crt")?)
        } else {
            let (intermediates, root) = chain.split_at(chain.len() - 1);
            (intermediates, root.to_vec())
        };

        Ok(Authority {
            not_after: certificate.validity().not_after.to_datetime().into(),
            issuer: Issuer::from_ca_cert_pem(&chain[0], key).map_err(|_| invalid("has an unsupported subject"))?,
            intermediates: intermediates.iter().filter(|pem| !roots.contains(pem)).cloned().collect(),
            roots: roots.concat(),
        })
    }
}

fn generate() -> Result<Secret, rcgen::Error> {
    let ca_key = KeyPair::generate()?;
    let mut params = params("nova cluster CA", CA_LIFETIME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

    let entries = [
        ("signing.key", KeyPair::generate()?.serialize_pem()),
        ("ca.key", ca_key.serialize_pem()),
        ("ca.crt", params.self_signed(&ca_key)?.pem()),
    ];

    let data = entries.map(|(name, text)| (name.to_owned(), ByteString(text.into_bytes())));
    Ok(Secret { metadata: metadata(KEYS_SECRET), data: Some(data.into()), ..Default::default() })
}

fn metadata(name: &str) -> ObjectMeta {
    let labels = [("app.kubernetes.io/managed-by".to_owned(), MANAGER.to_owned())];
    ObjectMeta { name: Some(name.to_owned()), labels: Some(labels.into()), ..Default::default() }
}

pub(crate) fn params(common_name: &str, lifetime: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    let now = SystemTime::now();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = (now - MAX_BACKDATING.min(lifetime / 10)).into();
    params.not_after = (now + lifetime).into();
    params
}
