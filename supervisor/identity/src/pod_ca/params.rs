//! Certificate parameters for pod CAs and their leaves.

use std::collections::BTreeSet;
use std::time::SystemTime;

use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
    KeyUsagePurpose, NameConstraints, SanType,
};

use crate::IdentityError;
use crate::signing::{self, base_params, random_hex};

/// Returns the smallest set of DNS subtrees that covers `names`.
///
/// `*.suffix` also covers `suffix` itself, because name constraints cannot express a wildcard.
pub(super) fn minimal_subtrees(names: &BTreeSet<String>) -> BTreeSet<String> {
    let plain: BTreeSet<String> = names.iter().map(|name| name.trim_start_matches("*.").to_owned()).collect();
    let parent = |name: &str| name.split_once('.').map(|(_, parent)| parent.to_owned());
    let is_needed = |name: &&String| !parent(name).is_some_and(|parent| is_in_any_subtree(&plain, &parent));
    plain.iter().filter(is_needed).cloned().collect()
}

pub(super) fn is_in_any_subtree(names: &BTreeSet<String>, host: &str) -> bool {
    let mut suffixes = std::iter::successors(Some(host), |name| name.split_once('.').map(|(_, parent)| parent));
    suffixes.any(|name| names.contains(name))
}

pub(super) fn ca_params(
    workload: &str,
    names: &BTreeSet<String>,
    not_before: SystemTime,
    not_after: SystemTime,
) -> Result<CertificateParams, IdentityError> {
    // The common name is limited to 64 characters.
    let workload: String = workload.chars().take(48).collect();
    let mut params = base_params(not_before, not_after);
    params.distinguished_name.push(DnType::OrganizationName, "nova interception");
    params.distinguished_name.push(DnType::CommonName, format!("{workload} {}", random_hex()?));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;

    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: names.iter().cloned().map(GeneralSubtree::DnsName).collect(),
        // IP addresses would be unconstrained without a subtree of their own type.
        excluded_subtrees: vec![
            GeneralSubtree::IpAddress(CidrSubnet::V4([0; 4], [0; 4])),
            GeneralSubtree::IpAddress(CidrSubnet::V6([0; 16], [0; 16])),
        ],
    });

    Ok(params)
}

pub(super) fn leaf_params(
    host: &str,
    not_before: SystemTime,
    not_after: SystemTime,
) -> Result<CertificateParams, IdentityError> {
    let mut params = signing::leaf_params("nova interception", not_before, not_after);
    let dns = host.try_into().map_err(|_| IdentityError::NotCovered { host: host.to_owned() })?;
    params.subject_alt_names = vec![SanType::DnsName(dns)];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    Ok(params)
}
