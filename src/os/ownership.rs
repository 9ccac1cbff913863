//! Advice for the operator when the server may not write to a directory. *Control path.*
//!
//! In a container, ownership is the usual cause: a new volume belongs to root, and the server runs
//! as another user.

use rustix::process::{getegid, geteuid};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Returns advice to append to the text of `error`, which occurred while writing to `path`. Empty
/// unless the error is about permissions or a read-only file system.
pub fn advice(path: &Path, error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::ReadOnlyFilesystem => {
            ". Mount a writable volume there, or name another directory".to_owned()
        }
        ErrorKind::PermissionDenied => ownership_advice(path).unwrap_or_default(),
        _ => String::new(),
    }
}

fn ownership_advice(path: &Path) -> Option<String> {
    // Make the path absolute, because the parent of a bare file name is the empty path.
    let path = std::path::absolute(Path::new(".").join(path)).ok()?;
    // Find the deepest visible ancestor. Anything below it does not exist or is inaccessible.
    let (blocking_path, metadata) = path
        .ancestors()
        .find_map(|path| Some((path, fs::metadata(path).ok()?)))?;

    let user = geteuid().as_raw();
    let group = getegid().as_raw();
    let display_path = blocking_path.display();
    let owner = metadata.uid();
    let mode = metadata.mode() & 0o7777;
    if owner == user {
        return Some(format!(
            ". {display_path} belongs to the server's user {user} and has mode {mode:04o}: check this \
             mode, and the rules of SELinux or AppArmor"
        ));
    }

    // The blocking path may be `/` or `/var/lib`, so the advice does not name a path to `chown`.
    Some(format!(
        ". The server runs as user {user}, but {display_path} belongs to user {owner} and has mode \
         {mode:04o}. Give the server a directory of its own (`chown -R {user}:{group} DIRECTORY`), \
         or run it as the owner (`docker run --user {owner}`). In Kubernetes, set \
         `fsGroup: {group}` in the pod's securityContext"
    ))
}
