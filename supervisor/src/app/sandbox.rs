//! Derives the supervisor's sandbox from its configuration.

use std::path::PathBuf;

use nova_daemon::sandbox::Sandbox;
use nova_supervisor_config::{
    BundleSource, Config, CredentialConfig, EndpointSource, IdentityConfig, KeySource, ServiceTransport, ServiceUrl,
    VaultConfig, VaultLogin,
};

/// Lists everything that the supervisor opens after startup.
pub(super) fn from_config(config: &Config) -> Sandbox {
    let mut sandbox = Sandbox::new(&config.sandbox);
    for path in input_paths(config) {
        sandbox.read(path);
    }

    for url in server_urls(config) {
        if let ServiceTransport::Plain { host, .. } | ServiceTransport::Tls { host, .. } = &url.transport {
            sandbox.resolve(host);
        }
    }

    sandbox.log(&config.audit.file, config.audit.limits.rotate_bytes.is_some());
    sandbox.write_beneath(&config.policy.store);

    if let IdentityConfig::Dev { bundle_out: Some(file), .. } = &config.identity {
        sandbox.write(file);
    }

    sandbox.listen(&config.admin_socket);
    sandbox.listen_beneath(&config.guests.root);
    sandbox.listen_beneath(&config.run_dir);
    sandbox.write_beneath(&config.run_dir);
    sandbox
}

/// Returns the files and directories that are only read.
fn input_paths(config: &Config) -> Vec<&PathBuf> {
    let mut paths = vec![&config.policy.keys];
    if let EndpointSource::File { path } = &config.endpoints {
        paths.push(path);
    }

    match &config.policy.source {
        BundleSource::File(path) => paths.push(path),
        BundleSource::Http(source) => {
            paths.extend(source.client.iter().flat_map(|(chain, key)| [chain, key]).chain(&source.ca));
            paths.extend(&source.token_file);
        }
    }

    if let IdentityConfig::Files { dir, .. } = &config.identity {
        paths.push(dir);
    }

    paths.extend(config.trust.federated.iter().flat_map(|domain| &domain.bundle).chain(&config.trust.crls));
    paths.extend(&config.resolver.hosts_file);
    paths.extend(&config.resolver.resolv_conf);
    paths.extend(config.certificates.iter().flat_map(|certificate| [&certificate.chain, &certificate.key]));
    paths.extend(config.interception.intermediate.iter().flat_map(|(chain, key)| [chain, key]));
    paths.extend(&config.interception.extra_roots);
    paths.extend(config.egress.proxies.iter().flat_map(|proxy| proxy.ca.iter().chain(&proxy.credential)));

    paths.extend(config.tokens.iter().filter_map(|issuer| match &issuer.keys {
        KeySource::File(path) => Some(path),
        KeySource::Url { ca, .. } => ca.as_ref(),
    }));

    match &config.credentials {
        Some(CredentialConfig::Files { dir }) => paths.push(dir),
        Some(CredentialConfig::Vault(VaultConfig { ca, login, .. })) => {
            paths.extend(ca);
            if let VaultLogin::Token(file) = login {
                paths.push(file);
            }
        }
        None => {}
    }

    paths
}

/// Returns the servers that are looked up with the system resolver rather than with `[resolver]`.
fn server_urls(config: &Config) -> Vec<&ServiceUrl> {
    let mut urls = Vec::new();
    if let BundleSource::Http(source) = &config.policy.source {
        urls.push(&source.url);
    }
    if let Some(CredentialConfig::Vault(vault)) = &config.credentials {
        urls.push(&vault.url);
    }

    for issuer in &config.tokens {
        if let KeySource::Url { url, .. } = &issuer.keys {
            urls.push(url);
        }
    }

    urls
}
