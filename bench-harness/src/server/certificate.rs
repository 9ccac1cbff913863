//! A self-signed certificate for one run of a local server, and a TLS client that trusts it.

use crate::load::Tls;
use rcgen::{CertifiedKey, generate_simple_self_signed};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

/// The name in the certificate.
const SERVER_NAME: &str = "localhost";
/// Files in the server's directory.
pub(super) const CERTIFICATE_FILE: &str = "certificate.pem";
pub(super) const KEY_FILE: &str = "key.pem";

/// Writes a new certificate and its key into `directory`. Returns client settings that trust the
/// certificate.
pub(super) fn create(directory: &Path) -> io::Result<Tls> {
    let generated =
        generate_simple_self_signed([SERVER_NAME.to_owned()]).map_err(io::Error::other)?;
    let CertifiedKey { cert, signing_key } = generated;
    fs::write(directory.join(CERTIFICATE_FILE), cert.pem())?;
    let key_path = directory.join(KEY_FILE);
    fs::write(&key_path, signing_key.serialize_pem())?;
    fs::set_permissions(&key_path, fs::Permissions::from_mode(0o600))?;
    let mut roots = RootCertStore::empty();
    roots.add(cert.der().clone()).map_err(io::Error::other)?;
    client_tls(roots, SERVER_NAME, None)
}

/// A client certificate and its key.
pub type ClientIdentity = (
    Vec<CertificateDer<'static>>,
    rustls::pki_types::PrivateKeyDer<'static>,
);

/// A client that trusts `roots` and connects to `name`.
pub fn client_tls(
    roots: RootCertStore,
    name: &str,
    identity: Option<ClientIdentity>,
) -> io::Result<Tls> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots);
    let config = match identity {
        None => builder.with_no_client_auth(),
        Some((chain, key)) => builder
            .with_client_auth_cert(chain, key)
            .map_err(io::Error::other)?,
    };
    let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
    Ok(Tls {
        config: Arc::new(config),
        name,
        handshake_first: false,
    })
}
