//! The name under which the program was invoked, which affects its messages and version output.
//!
//! *Control path.* No I/O: the caller passes `argv[0]`.

use std::ffi::{OsStr, OsString};
use std::path::Path;

/// The nats-server release whose behaviour Trunkline matches. It is reported as the version when
/// the program is invoked as `nats-server`.
pub const NATS_SERVER_VERSION: &str = "2.15.1";

/// The JetStream API level, that of nats-server 2.15. Clients check it before using a feature.
/// Features up to this level that Trunkline lacks are rejected by name.
pub const JETSTREAM_API_LEVEL: u32 = 5;

/// The program's name: the file name of `argv[0]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Used as the prefix of errors, in the name of the ports file, and by `--signal` to find
    /// processes.
    pub program: String,
}

impl Identity {
    /// The identity of a program started as `argv0`. It is `trunkline` if there is no
    /// usable name.
    pub fn from_argv0(argv0: Option<&OsStr>) -> Identity {
        let name = argv0
            .map(Path::new)
            .and_then(Path::file_name)
            .and_then(OsStr::to_str);
        Identity {
            program: name.unwrap_or(DEFAULT_NAME).to_owned(),
        }
    }

    /// Splits a full command line into the identity and the remaining arguments.
    ///
    /// The entrypoint of nats-server's Alpine image takes a command, so a container's arguments may
    /// start with the program name. If so, that name is used.
    pub fn from_command_line(args: &[OsString]) -> (Identity, &[OsString]) {
        let is_program_name = |word: &OsString| {
            let name = std::path::Path::new(word).file_name();
            name.is_some_and(|name| {
                name == "nats-server" || name == STREAMING_NAME || name == DEFAULT_NAME
            })
        };
        let name_index = usize::from(args.get(1).is_some_and(is_program_name));
        let identity = Identity::from_argv0(args.get(name_index).map(OsString::as_os_str));
        (identity, args.get(name_index + 1..).unwrap_or_default())
    }

    /// Whether the program was invoked as `nats-server`, in which case it uses nats-server's
    /// messages and version.
    pub fn is_nats_server(&self) -> bool {
        self.program == "nats-server"
    }

    /// Whether the program was invoked as `nats-streaming-server`, which enables streaming.
    pub fn is_streaming_server(&self) -> bool {
        self.program == STREAMING_NAME
    }

    /// The line that `--version` prints, without a newline.
    pub fn version_line(&self) -> String {
        if self.is_nats_server() {
            return format!("{}: v{NATS_SERVER_VERSION}", self.program);
        }
        let version = env!("CARGO_PKG_VERSION");
        format!(
            "{}: v{version} (nats-server v{NATS_SERVER_VERSION})",
            self.program
        )
    }
}

const DEFAULT_NAME: &str = "trunkline";
const STREAMING_NAME: &str = "nats-streaming-server";

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(argv0: &str) -> Identity {
        Identity::from_argv0(Some(OsStr::new(argv0)))
    }

    #[test]
    fn a_link_decides_whose_version_is_reported() {
        assert_eq!(
            identity("./bin/nats-server").version_line(),
            "nats-server: v2.15.1"
        );
        let version = identity("trunkline").version_line();
        assert!(
            version.starts_with("trunkline: v") && version.ends_with("(nats-server v2.15.1)"),
            "{version}"
        );
        assert_eq!(Identity::from_argv0(None).program, "trunkline");
        assert_eq!(identity("..").program, "trunkline");
    }
}
