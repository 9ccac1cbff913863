//! The client-side TLS configuration, for connections that this server dials. *At start and on
//! reload.*
//!
//! It presents the first certificate of its `tls` block, if any, and trusts the block's
//! authorities.

use super::acceptor::{TlsEnv, authorities, load_certificates, versions};
use super::algorithms;
use super::expiry::{Expiry, expiries};
use super::revocation::Revocations;
use super::trust::{Authorities, ServerVerifier};
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use trunkline_configuration::config::Tls;

/// Creates client-side TLS handshakes.
#[derive(Debug)]
pub struct Connector {
    pub config: Arc<ClientConfig>,
    /// The handshake timeout.
    pub timeout: Duration,
    /// The revocation lists from `crl_file`.
    pub revocations: Option<Arc<Revocations>>,
    /// Warnings about the revocation lists, for the operator.
    pub crl_warnings: Vec<String>,
    pub(super) verifier: Arc<ServerVerifier>,
    pub(super) pinned: Option<BTreeSet<[u8; 32]>>,
    pub expiries: Vec<Expiry>,
}

impl Connector {
    /// Builds a connector. `hosts` are the hosts of the configured URLs. Servers gossip IP
    /// addresses, so a server that is dialled by address may present a certificate for any host
    /// name in `hosts`, as in nats-server.
    ///
    /// # Errors
    /// The first error, naming its file.
    pub fn new<'h>(
        tls: &Tls,
        hosts: impl Iterator<Item = &'h str>,
        env: &dyn TlsEnv,
    ) -> Result<Connector, String> {
        let provider = Arc::new(algorithms::provider(&tls.cipher_suites, &tls.curves)?);
        let clock = env.clock();

        // These warnings are discarded. Only those about revocation lists are reported.
        let warnings = &mut Vec::new();
        let (roots, source) = if tls.insecure && tls.ca_file.is_none() {
            (Authorities::none(), String::new())
        } else {
            authorities(tls, env, warnings)?
        };
        let mut verifier = if tls.insecure {
            ServerVerifier::insecure(&provider)
        } else {
            ServerVerifier::new(roots, &provider)
                .map_err(|error| format!("servers cannot be verified with {source}: {error}"))?
        };
        let names = hosts.filter_map(|host| ServerName::try_from(host.to_owned()).ok());
        verifier.other_names = names.filter(|name| !is_address(name)).collect();

        let mut crl_warnings = Vec::new();
        let revocations = Revocations::read(tls, env, &provider, &mut crl_warnings)?;
        verifier.revocations.clone_from(&revocations);
        let verifier = Arc::new(verifier);

        let client_cert = if tls.certificates.is_empty() {
            None
        } else {
            load_certificates(tls, env, &provider, &clock, warnings)?.first()
        };
        let builder = ClientConfig::builder_with_details(provider, clock)
            .with_protocol_versions(versions(tls))
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::<ServerVerifier>::clone(&verifier));
        let mut config = match client_cert {
            Some(client_cert) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(client_cert)))
            }
            None => builder.with_no_client_auth(),
        };

        // After the handshake, our own record layer takes over the keys.
        config.enable_secret_extraction = true;
        config.resumption = Resumption::disabled();

        Ok(Connector {
            config: Arc::new(config),
            timeout: tls.timeout,
            revocations,
            crl_warnings,
            verifier,
            expiries: expiries(tls, env),
            pinned: tls.pinned_certs.clone(),
        })
    }
}

fn is_address(name: &ServerName<'_>) -> bool {
    matches!(name, ServerName::IpAddress(_))
}
