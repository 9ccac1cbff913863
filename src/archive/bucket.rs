//! The archive's interface to an object store, and its error type.

use md5::{Digest, Md5};
use std::fmt;
use std::ops::Range;
use trunkline_log::tap::TapError;

/// The objects under the configured prefix. Errors carry a reason meant for operators. A failed
/// write may still take effect, even hours later.
pub trait Bucket: fmt::Debug + Send + Sync {
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), Error>;

    /// Reads an object. Returns [`Error::Missing`] if it does not exist.
    fn get(&self, name: &str) -> Result<Vec<u8>, Error>;

    /// Reads a non-empty byte range of an object. The result is shorter if the object ends first.
    fn get_range(&self, name: &str, range: Range<usize>) -> Result<Vec<u8>, Error> {
        let object = self.get(name)?;
        Ok(object[range.start.min(object.len())..range.end.min(object.len())].to_vec())
    }

    /// Lists the objects whose names start with `folder`, sorted by name. May stop after `limit`
    /// results.
    fn list(&self, folder: &str, limit: usize) -> Result<Vec<ListedObject>, Error>;

    /// Lists the immediate subfolders of `folder`, without slashes.
    fn folders(&self, folder: &str) -> Result<Vec<String>, Error>;

    /// Deletes an object. Succeeds if it does not exist.
    fn delete(&self, name: &str) -> Result<(), Error>;
}

#[derive(Clone, Debug)]
pub struct ListedObject {
    /// Relative to the listed folder.
    pub name: String,
    /// Nanoseconds since the Unix epoch, by the bucket's clock.
    pub modified: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The whole archive is currently unusable, for the given reason.
    Unavailable(String),
    /// The named object does not exist.
    Missing(String),
    /// The named object exists, but its content is invalid.
    Damaged(String),
    /// The bucket is reachable but rejects reads of an object. Holds the name and the reason.
    Rejected(String, String),
    /// The stream that is being archived could not supply its data.
    Stream(TapError),
}

impl Error {
    /// Whether the error concerns a single object, rather than the whole bucket or a stream.
    pub fn is_object_error(&self) -> bool {
        matches!(
            self,
            Error::Missing(_) | Error::Damaged(_) | Error::Rejected(..)
        )
    }
}

impl From<TapError> for Error {
    fn from(error: TapError) -> Error {
        Error::Stream(error)
    }
}

impl From<Error> for String {
    fn from(error: Error) -> String {
        error.to_string()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Unavailable(reason) => f.write_str(reason),
            Error::Missing(name) => write!(f, "the object {name} is missing"),
            Error::Damaged(name) => write!(f, "the object {name} is damaged"),
            Error::Rejected(name, reason) => {
                write!(f, "the object {name} cannot be read: {reason}")
            }
            Error::Stream(TapError::Wait) => {
                f.write_str("it is waiting for its disk or its replicas")
            }
            Error::Stream(TapError::NotServedHere) => {
                f.write_str("it is offline, or has left this server")
            }
            Error::Stream(TapError::Detached) => {
                f.write_str("it changes faster than the archive can follow")
            }
            Error::Stream(TapError::Damaged(sequence)) => write!(
                f,
                "its message {sequence} is damaged, and must be deleted or repaired"
            ),
        }
    }
}

/// Computes the digest with which a bucket verifies an upload.
pub fn content_md5(bytes: &[u8]) -> [u8; 16] {
    Md5::digest(bytes).into()
}
