//! The requests that the archive makes of a bucket, and how its work can fail.

use md5::{Digest, Md5};
use std::fmt;
use std::ops::Range;
use trunkline_log::tap::TapRefusal;

/// The objects below the configured prefix. An error says why, for an operator. A write that has
/// failed may still happen, even hours later.
pub trait Bucket: fmt::Debug + Send + Sync {
    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), Error>;

    /// An object that does not exist is [`Error::Missing`].
    fn get(&self, name: &str) -> Result<Vec<u8>, Error>;

    /// The bytes of an object in a range that is not empty. At the object's end they are fewer.
    fn get_range(&self, name: &str, range: Range<usize>) -> Result<Vec<u8>, Error> {
        let all = self.get(name)?;
        Ok(all[range.start.min(all.len())..range.end.min(all.len())].to_vec())
    }

    /// The objects whose names begin with `folder`, in the order of their names. It may stop once
    /// it has `enough`.
    fn list(&self, folder: &str, enough: usize) -> Result<Vec<Listed>, Error>;

    /// The names of the folders directly in `folder`, without slashes.
    fn folders(&self, folder: &str) -> Result<Vec<String>, Error>;

    /// An object that does not exist is no error.
    fn delete(&self, name: &str) -> Result<(), Error>;
}

#[derive(Clone, Debug)]
pub struct Listed {
    /// Without the folder that was listed.
    pub name: String,
    /// Nanoseconds since the Unix epoch, by the clock of the bucket.
    pub modified: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The archive as a whole cannot be used now, for this reason.
    Unavailable(String),
    /// The object of this name.
    Missing(String),
    Damaged(String),
    /// The bucket works, and does not give the object of this name, for this reason.
    Refused(String, String),
    Stream(TapRefusal),
}

impl Error {
    pub fn is_of_object(&self) -> bool {
        matches!(
            self,
            Error::Missing(_) | Error::Damaged(_) | Error::Refused(..)
        )
    }
}

impl From<TapRefusal> for Error {
    fn from(refusal: TapRefusal) -> Error {
        Error::Stream(refusal)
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
            Error::Unavailable(why) => f.write_str(why),
            Error::Missing(name) => write!(f, "the object {name} is missing"),
            Error::Damaged(name) => write!(f, "the object {name} is damaged"),
            Error::Refused(name, why) => write!(f, "the object {name} cannot be read: {why}"),
            Error::Stream(TapRefusal::Wait) => f.write_str("it waits for its disk or its replicas"),
            Error::Stream(TapRefusal::Elsewhere) => {
                f.write_str("it is offline, or has left this server")
            }
            Error::Stream(TapRefusal::Detached) => {
                f.write_str("it changes faster than the archive can follow")
            }
            Error::Stream(TapRefusal::Damaged(at)) => write!(
                f,
                "its message {at} is damaged, and must be deleted or repaired"
            ),
        }
    }
}

/// The digest by which a bucket checks an upload.
pub fn content_md5(bytes: &[u8]) -> [u8; 16] {
    Md5::digest(bytes).into()
}
