//! The `jetstream.archive` block: the location and retention of the archive, a continuous copy of
//! the streams in an object store.
//!
//! *Control path.* No I/O. See `docs/operating/backups.md`.

use crate::model::Secret;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Archive {
    pub bucket: String,
    /// The object key prefix. Either empty or ends with a slash.
    pub prefix: String,
    pub region: String,
    /// A URL without a trailing slash. `None` means Amazon S3.
    pub endpoint: Option<String>,
    /// `None` uses the object store's usual addressing style.
    pub addressing: Option<Addressing>,
    /// This and `kms_key_id` are the values of the server-side encryption headers.
    pub server_side_encryption: Option<String>,
    pub kms_key_id: Option<String>,
    /// `None` uses the system's certificate authorities.
    pub ca_file: Option<PathBuf>,
    pub credentials: CredentialSource,
    pub key: Option<Secret>,
    pub interval: Duration,
    pub history: Duration,
}

/// Whether the bucket name goes in the URL's path or in its host name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Addressing {
    Path,
    Virtual,
}

/// The source of the credentials. Only this one source is tried.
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
