//! Verifies a server's route certificate as its peers would. *At start and on reload.*
//!
//! The servers of a cluster normally share one `ca_file`. Open routes are not verified again, so a
//! certificate that the peers reject would show only when a route reconnects. The result is a
//! warning, because the peers may trust other authorities than this server does.

use super::acceptor::{TlsEnv, authorities, load_certificates};
use super::algorithms;
use super::failure::Failure;
use super::trust::{ClientVerifier, ServerVerifier};
use rustls::CertificateError::{NotValidForName, NotValidForNameContext};
use rustls::Error;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::ServerName;
use rustls::server::danger::ClientCertVerifier;
use std::net::Ipv4Addr;
use std::sync::Arc;
use trunkline_configuration::config::Tls;

/// A warning if a server with the same `tls` block would reject this one's certificate. Files that
/// cannot be loaded give `None`, because loading the block reports them.
pub fn warning(tls: &Tls, env: &dyn TlsEnv) -> Option<String> {
    if tls.insecure {
        return None;
    }
    let ca_file = tls.ca_file.as_ref()?.display();
    let cert_file = tls.certificates.first()?.certificate.display();

    let provider = Arc::new(algorithms::provider(&tls.cipher_suites, &tls.curves).ok()?);
    let clock = env.clock();
    let now = clock.current_time()?;
    let certificates = load_certificates(tls, env, &provider, &clock, &mut Vec::new()).ok()?;
    let own = certificates.first()?;
    let (leaf, intermediates) = own.cert.split_first()?;
    let roots = || Some(authorities(tls, env, &mut Vec::new()).ok()?.0);

    // The name that the peers dial is unknown here. It is checked last, so any name will do.
    let name = ServerName::from(Ipv4Addr::UNSPECIFIED);
    let dialler = ServerVerifier::new(roots()?, &provider).ok()?;
    let error = match dialler.verify_server_cert(leaf, intermediates, &name, &[], now) {
        Ok(_) | Err(Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) => {
            let listener = ClientVerifier::new(roots()?, &provider).ok()?;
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
