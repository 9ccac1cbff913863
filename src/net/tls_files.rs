//! Loads the certificates and keys of a `tls` block. Runs at startup and on each reload.
//!
//! This module blocks on file I/O, so shards must not call it. Errors never include the contents of
//! a key file.

use rustls::pki_types::CertificateDer;
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use std::fs::metadata;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use trunkline_base::go_text::go_error;
use trunkline_configuration::config::Tls;
use trunkline_configuration::config::language::to_utf8;
use trunkline_os::regular_file;
use trunkline_protocols::wire::tls::Acceptor;
use trunkline_protocols::wire::tls::Connector;
use trunkline_protocols::wire::tls::acceptor::TlsEnv;

/// Maximum size of a certificate or key file. No CA bundle is this large.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The mode bit for world-readable files.
const READABLE_BY_OTHERS: u32 = 0o004;

/// Builds the acceptor for a `tls` block, and returns it with any warnings for the operator.
///
/// # Errors
/// The first error, with the name of its file or option.
pub fn load(tls: &Tls) -> Result<(Arc<Acceptor>, Vec<String>), String> {
    let acceptor = Acceptor::new(tls, &ThisMachine).map_err(|error| format!("tls: {error}"))?;
    let mut warnings = acceptor.warnings().to_vec();
    for files in &tls.certificates {
        if is_world_readable(&files.key) {
            let key = files.key.display();
            warnings.push(format!(
                "The private key in {key} can be read by every user of this machine"
            ));
        }
    }
    Ok((Arc::new(acceptor), warnings))
}

/// Builds the connector for outbound connections from a `tls` block. `hosts` are the hosts of the
/// configured URLs.
///
/// # Errors
/// The first error, with the name of its file.
pub fn connector<'h>(
    tls: &Tls,
    hosts: impl Iterator<Item = &'h str>,
) -> Result<Arc<Connector>, String> {
    Connector::new(tls, hosts, &ThisMachine)
        .map(Arc::new)
        .map_err(|error| format!("tls: {error}"))
}

fn is_world_readable(path: &Path) -> bool {
    metadata(path)
        .is_ok_and(|file_metadata| file_metadata.permissions().mode() & READABLE_BY_OTHERS != 0)
}

/// The real `TlsEnv`: this machine's files, system CAs and clock.
#[derive(Debug)]
pub struct ThisMachine;

impl TlsEnv for ThisMachine {
    fn read(&self, path: &Path) -> Result<Vec<u8>, String> {
        to_utf8(self.read_binary(path)?).map_err(|reason| format!("{}: {reason}", path.display()))
    }

    fn read_binary(&self, path: &Path) -> Result<Vec<u8>, String> {
        let io_error = |operation: &str, error: &std::io::Error| {
            format!("{operation} {}: {}", path.display(), go_error(error))
        };
        let file = regular_file::open(path).map_err(|error| io_error("open", &error))?;
        let mut bytes = Vec::new();
        file.take(FILE_BYTES_MAX + 1)
            .read_to_end(&mut bytes)
            .map_err(|error| io_error("read", &error))?;

        if bytes.len() as u64 > FILE_BYTES_MAX {
            let path = path.display();
            return Err(format!("{path} is larger than {FILE_BYTES_MAX} bytes"));
        }
        Ok(bytes)
    }

    fn system_authorities(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let native = rustls_native_certs::load_native_certs();
        if native.certs.is_empty() {
            return Err("no ca_file is given, and the system has no CA certificates".to_owned());
        }
        Ok(native.certs)
    }

    fn clock(&self) -> Arc<dyn TimeProvider> {
        Arc::new(DefaultTimeProvider)
    }
}
