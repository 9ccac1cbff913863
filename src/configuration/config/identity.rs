//! The name that the program was started by. It decides the texts that the program prints.
//!
//! *Control path.* Pure: the caller passes argument zero.

use std::ffi::{OsStr, OsString};
use std::path::Path;

/// The release of nats-server whose behaviour Trunkline matches. A link called `nats-server`
/// reports it as its version.
pub const NATS_SERVER_VERSION: &str = "2.15.1";

/// The level of nats-server's JetStream API: that of 2.15. Clients look at it before they use a
/// feature. What this server does not have of the levels up to this one is refused by name.
pub const JETSTREAM_API_LEVEL: u32 = 5;

/// The program's name: the file name of argument zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// It stands before errors and in the name of the ports file, and `--signal` looks for
    /// processes of this name.
    pub program: String,
}

impl Identity {
    /// The identity of a program started as `argument_zero`. It is `trunkline` if there is no
    /// usable name.
    pub fn from_argument_zero(argument_zero: Option<&OsStr>) -> Identity {
        let name = argument_zero
            .map(Path::new)
            .and_then(Path::file_name)
            .and_then(OsStr::to_str);
        Identity {
            program: name.unwrap_or(OWN_NAME).to_owned(),
        }
    }

    /// The identity in a whole command line, and the arguments behind it.
    ///
    /// The entry point of nats-server's Alpine image takes a command, so the arguments of a
    /// container may begin with the program's name. That name then counts.
    pub fn from_command_line(words: &[OsString]) -> (Identity, &[OsString]) {
        let is_name = |word: &OsString| {
            let name = std::path::Path::new(word).file_name();
            name.is_some_and(|name| {
                name == "nats-server" || name == STREAMING_NAME || name == OWN_NAME
            })
        };
        let at = usize::from(words.get(1).is_some_and(is_name));
        let identity = Identity::from_argument_zero(words.get(at).map(OsString::as_os_str));
        (identity, words.get(at + 1..).unwrap_or_default())
    }

    /// Whether the program was started by a link called `nats-server`. Then texts and version are
    /// nats-server's.
    pub fn is_nats_server(&self) -> bool {
        self.program == "nats-server"
    }

    /// Whether the program was started by a link called `nats-streaming-server`. Then streaming is
    /// on.
    pub fn is_streaming_server(&self) -> bool {
        self.program == STREAMING_NAME
    }

    /// The line that `--version` prints, without its end.
    pub fn version_line(&self) -> String {
        if self.is_nats_server() {
            return format!("{}: v{NATS_SERVER_VERSION}", self.program);
        }
        let own = env!("CARGO_PKG_VERSION");
        format!(
            "{}: v{own} (nats-server v{NATS_SERVER_VERSION})",
            self.program
        )
    }
}

const OWN_NAME: &str = "trunkline";
const STREAMING_NAME: &str = "nats-streaming-server";

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(argument_zero: &str) -> Identity {
        Identity::from_argument_zero(Some(OsStr::new(argument_zero)))
    }

    #[test]
    fn a_link_decides_whose_version_is_told() {
        assert_eq!(
            identity("./bin/nats-server").version_line(),
            "nats-server: v2.15.1"
        );
        let own = identity("trunkline").version_line();
        assert!(
            own.starts_with("trunkline: v") && own.ends_with("(nats-server v2.15.1)"),
            "{own}"
        );
        assert_eq!(Identity::from_argument_zero(None).program, "trunkline");
        assert_eq!(identity("..").program, "trunkline");
    }
}
