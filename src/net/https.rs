//! An HTTPS client that talks to an account resolver or to a server's monitoring port. Every
//! function here may block.
//!
//! ureq does not accept a custom certificate verifier. So this module supplies ureq's TLS layer,
//! which verifies servers by the same rules as the broker's other TLS connections.

use crate::tls_files::ThisMachine;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use std::fmt;
use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;
use trunkline_configuration::model::ResolverTls;
use trunkline_protocols::wire::tls::acceptor::TlsEnv;
use trunkline_protocols::wire::tls::trust::{Authorities, ServerVerifier};
use ureq::config::Config;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, TcpConnector, Transport,
    TransportAdapter,
};
use ureq::{Agent, Error};

/// Reads a file with certificates or a key.
type ReadFile = fn(&Path) -> Result<Vec<u8>, String>;

/// Creates a ureq agent that uses TLS on all of its connections.
///
/// # Errors
/// If a certificate or key file cannot be used.
pub fn agent(config: Config, tls: &ResolverTls, read: ReadFile) -> Result<Agent, String> {
    let tls = TlsConnector(Arc::new(client_config(tls, read)?));
    let connector = ().chain(TcpConnector::default()).chain(tls);
    let resolver = DefaultResolver::default();
    Ok(Agent::with_parts(config, connector, resolver))
}

/// Builds the rustls client configuration.
///
/// # Errors
/// If a certificate or key file cannot be used.
pub fn client_config(tls: &ResolverTls, read: ReadFile) -> Result<ClientConfig, String> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let authorities = Authorities::from_readable(match &tls.ca_file {
        Some(ca_path) => read_certificates(ca_path, read)?,
        None if tls.insecure => Vec::new(),
        None => ThisMachine.system_authorities()?,
    });
    let verifier = if tls.insecure {
        ServerVerifier::insecure(&provider)
    } else {
        ServerVerifier::new(authorities, &provider).map_err(|error| error.to_string())?
    };

    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let Some((chain_path, key_path)) = &tls.identity else {
        return Ok(builder.with_no_client_auth());
    };

    let key = PrivateKeyDer::from_pem_slice(&read(key_path)?);
    let key = key.map_err(|_| format!("{} has no unencrypted private key", key_path.display()))?;
    let config = builder.with_client_auth_cert(read_certificates(chain_path, read)?, key);
    config.map_err(|error| format!("the key in {} cannot be used: {error}", key_path.display()))
}

fn read_certificates(path: &Path, read: ReadFile) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = read(path)?;
    let certs: Vec<_> = CertificateDer::pem_slice_iter(&text).flatten().collect();
    if certs.is_empty() {
        Err(format!("{} has no certificate", path.display()))
    } else {
        Ok(certs)
    }
}

#[derive(Debug)]
struct TlsConnector(Arc<ClientConfig>);

struct TlsTransport {
    stream: StreamOwned<ClientConnection, TransportAdapter>,
    buffers: LazyBuffers,
}

impl<Socket: Transport> Connector<Socket> for TlsConnector {
    type Out = TlsTransport;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        socket: Option<Socket>,
    ) -> Result<Option<TlsTransport>, Error> {
        let socket: Box<dyn Transport> = Box::new(socket.ok_or(Error::ConnectionFailed)?);
        let host = details.uri.host().unwrap_or_default();
        // An IPv6 address in a URI is enclosed in brackets.
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
        let name = name.map_err(|_| Error::Tls("the host name is invalid"))?;

        let connection = ClientConnection::new(Arc::clone(&self.0), name)?;
        let socket = TransportAdapter::new(socket, Arc::clone(&details.current_time));
        let config = details.config;
        // The handshake happens during the first write, under that write's timeout.
        Ok(Some(TlsTransport {
            stream: StreamOwned::new(connection, socket),
            buffers: LazyBuffers::new(config.input_buffer_size(), config.output_buffer_size()),
        }))
    }
}

impl Transport for TlsTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.stream.sock.set_timeout(timeout);
        self.stream.write_all(&self.buffers.output()[..amount])?;
        Ok(self.stream.flush()?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.stream.sock.set_timeout(timeout);
        let len = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(len);
        Ok(len > 0)
    }

    fn is_open(&mut self) -> bool {
        self.stream.sock.get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}

impl fmt::Debug for TlsTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsTransport").finish_non_exhaustive()
    }
}
