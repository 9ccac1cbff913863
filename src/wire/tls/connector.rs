//! TLS for the connections that this server opens to other servers. *At start and on reload.*
//!
//! It uses the same `tls` block as the route port: it shows the first certificate, and trusts the
//! same authorities.

use super::acceptor::{Acceptor, World, authorities};
use crate::config::Tls;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use std::sync::Arc;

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
        let provider = Arc::clone(&parts.provider);
        let inner = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .map_err(|error| format!("servers cannot be verified with {from}: {error}"))?;
        let names = hosts.filter_map(|host| ServerName::try_from(host.to_owned()).ok());
        let verifier = Verifier {
            inner,
            names: names.filter(|name| !is_address(name)).collect(),
            accepts_all: tls.insecure,
        };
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

/// Verifies as its inner verifier does, but takes further names for a server at an address.
#[derive(Debug)]
struct Verifier {
    inner: Arc<WebPkiServerVerifier>,
    names: Vec<ServerName<'static>>,
    /// `insecure`: the chain is not looked at. The server must still own its key.
    accepts_all: bool,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        dialled: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.accepts_all {
            return Ok(ServerCertVerified::assertion());
        }
        let verify = |name: &ServerName<'_>| {
            self.inner
                .verify_server_cert(leaf, intermediates, name, ocsp, now)
        };
        verify(dialled).or_else(|error| {
            let mut others = self.names.iter().filter(|_| is_address(dialled));
            others.find_map(|name| verify(name).ok()).ok_or(error)
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
