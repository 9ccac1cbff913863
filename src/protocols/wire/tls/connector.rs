//! TLS for the connections that this server opens to other servers. *At start and on reload.*
//!
//! It uses the same `tls` block as the route port: it shows the first certificate, and trusts the
//! same authorities.

use super::acceptor::{Acceptor, World, authorities};
use super::trust::ServerVerifier;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use std::sync::Arc;
use trunkline_configuration::config::Tls;

/// Begins handshakes as a client.
#[derive(Debug)]
pub struct Connector {
    pub(super) config: Arc<ClientConfig>,
    /// The other half of the block, with its time limit and its pinned certificates.
    pub acceptor: Arc<Acceptor>,
}

impl Connector {
    /// `hosts` are those of the configured routes. Servers gossip about addresses, so a server that
    /// is dialled by its address may have a certificate for one of these names, as in nats-server.
    ///
    /// # Errors
    /// The first fault, with the name of its file.
    pub fn new<'h>(
        tls: &Tls,
        acceptor: Arc<Acceptor>,
        hosts: impl Iterator<Item = &'h str>,
        world: &dyn World,
    ) -> Result<Connector, String> {
        let parts = &acceptor.parts;
        let (roots, from) = authorities(tls, world, &mut Vec::new())?;
        let mut verifier = match tls.insecure {
            true => ServerVerifier::insecure(&parts.provider),
            false => ServerVerifier::new(roots, &parts.provider)
                .map_err(|error| format!("servers cannot be verified with {from}: {error}"))?,
        };
        let names = hosts.filter_map(|host| ServerName::try_from(host.to_owned()).ok());
        verifier.other_names = names.filter(|name| !is_address(name)).collect();
        let own = parts.own.first().ok_or("a tls block needs a certificate")?;
        let (provider, clock) = (Arc::clone(&parts.provider), Arc::clone(&parts.clock));
        let mut config = ClientConfig::builder_with_details(provider, clock)
            .with_protocol_versions(parts.versions)
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
        config.enable_secret_extraction = true;
        config.resumption = Resumption::disabled();
        Ok(Connector {
            config: Arc::new(config),
            acceptor,
        })
    }
}

fn is_address(name: &ServerName<'_>) -> bool {
    matches!(name, ServerName::IpAddress(_))
}
