//! The block `archive` of `jetstream`: where the continuous archive is, and how much it keeps.
//!
//! *Control path.* Pure. `docs/operating/backups.md` is the guide.

use crate::model::Secret;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Archive {
    pub bucket: String,
    /// It is empty, or ends with a slash.
    pub prefix: String,
    pub region: String,
    /// A URL without a slash at its end. `None` means Amazon S3.
    pub endpoint: Option<String>,
    /// `None` means the usual style of the store.
    pub addressing: Option<Addressing>,
    /// The values of the headers that ask for it.
    pub server_side_encryption: Option<String>,
    pub kms_key_id: Option<String>,
    /// `None` means the authorities of the system.
    pub ca_file: Option<PathBuf>,
    pub credentials: CredentialSource,
    pub key: Option<Secret>,
    pub interval: Duration,
    pub history: Duration,
}

/// Whether a URL has the name of the bucket in its path, or in its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Addressing {
    Path,
    Virtual,
}

/// The one place from which credentials come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CredentialSource {
    Environment,
    WebIdentity,
    Container,
    Instance,
}

impl Archive {
    pub fn url(&self) -> String {
        let url = format!("s3://{}/{}", self.bucket, self.prefix);
        url.trim_end_matches('/').to_owned()
    }
}

impl Default for Archive {
    fn default() -> Archive {
        Archive {
            bucket: String::new(),
            prefix: String::new(),
            region: "us-east-1".to_owned(),
            endpoint: None,
            addressing: None,
            server_side_encryption: None,
            kms_key_id: None,
            ca_file: None,
            credentials: CredentialSource::Environment,
            key: None,
            interval: Duration::from_secs(10),
            history: Duration::from_secs(7 * 24 * 3600),
        }
    }
}
