//! Verifies a server's route certificate as its peers would. *At start and on reload.*
//!
//! The servers of a cluster normally share one `ca_file`. Open routes are not verified again, so a
//! certificate that the peers reject would show only when a route reconnects. The result is a
//! warning, because the peers may trust other authorities than this server does.

use super::failure::Failure;
use super::{Acceptor, Connector};
use rustls::CertificateError::{NotValidForName, NotValidForNameContext};
use rustls::Error;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::ServerName;
use std::net::Ipv4Addr;
use trunkline_configuration::config::Tls;

/// A warning if a server with the same `tls` block would reject this one's certificate. `acceptor`
/// and `connector` must have been built from that block.
pub fn warning(tls: &Tls, acceptor: &Acceptor, connector: &Connector) -> Option<String> {
    let ca_file = tls.ca_file.as_ref()?.display();
    let cert_file = tls.certificates.first()?.certificate.display();

    let now = acceptor.parts.clock.current_time()?;
    let own = acceptor.parts.certificates.first()?;
    let (leaf, intermediates) = own.cert.split_first()?;

    // The name that the peers dial is unknown here. It is checked last, so any name will do.
    let name = ServerName::from(Ipv4Addr::UNSPECIFIED);
    let dialler = &connector.verifier;
    let error = match dialler.verify_server_cert(leaf, intermediates, &name, &[], now) {
        Ok(_) | Err(Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) => {
            let listener = acceptor.parts.verifier.as_ref()?;
            listener
                .verify_client_cert(leaf, intermediates, now)
                .err()?
        }
        Err(error) => error,
    };

    let reason = Failure::from_error(&error, &[]).text;
    Some(format!(
        "Servers that trust {ca_file} will reject routes with the certificate in {cert_file}: {reason}"
    ))
}
