//! Detects changes to the files of a `tls` block with `watch_files`. *Control path.* Any function
//! may block on a file.
//!
//! It polls the files' metadata, following symbolic links. inotify would miss changes on network
//! file systems. It would also miss a symlink that is swapped further up the path, as in
//! Kubernetes.
//!
//! Invariant: a change is reported once, when two consecutive polls have seen the same files.

use std::fs::metadata;
use std::os::unix::fs::MetadataExt;
use trunkline_configuration::config::{Options, Tls};

/// A `tls` block, and the state of its files.
#[derive(Clone, Debug)]
pub(super) struct WatchedBlock {
    pub(super) tls: Tls,
    /// The files' stamps when they were last read, successfully or not.
    read: Stamps,
    /// The files' stamps at the last poll.
    seen: Stamps,
}

/// One stamp per file of a block, or `None` if the file is missing.
type Stamps = Vec<Option<Stamp>>;

/// Identifies a version of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stamp {
    inode: (u64, u64),
    bytes: u64,
    /// The ctime, in seconds and nanoseconds. Unlike the mtime, it also changes with the
    /// permissions, and no program can set it back.
    changed_at: (i64, i64),
}

impl WatchedBlock {
    /// Returns the blocks whose files are watched, without duplicates.
    ///
    /// Call this before reading the files, so that no change is missed in between.
    pub(super) fn all(options: &Options) -> Vec<WatchedBlock> {
        let mut all: Vec<WatchedBlock> = Vec::new();
        for tls in blocks_of(options) {
            if tls.watches_files && all.iter().all(|known| known.tls != *tls) {
                let seen = stamps(tls);
                all.push(WatchedBlock {
                    tls: tls.clone(),
                    read: seen.clone(),
                    seen,
                });
            }
        }
        all
    }

    /// Polls the files. Returns whether they have changed, and have been stable since the last
    /// poll.
    pub(super) fn look(&mut self) -> bool {
        let before = std::mem::replace(&mut self.seen, stamps(&self.tls));
        let is_due = self.seen == before && self.seen != self.read;
        if is_due {
            self.read = before;
        }
        is_due
    }

    /// Whether the files have changed since the last poll. If so, a later poll reports them.
    pub(super) fn has_changed_again(&self) -> bool {
        stamps(&self.tls) != self.seen
    }
}

fn stamps(tls: &Tls) -> Stamps {
    let all = tls.files().map(|path| {
        let about = metadata(path).ok()?;
        Some(Stamp {
            inode: (about.dev(), about.ino()),
            bytes: about.size(),
            changed_at: (about.ctime(), about.ctime_nsec()),
        })
    });
    all.collect()
}

/// All `tls` blocks of listeners and links.
fn blocks_of(options: &Options) -> Vec<&Tls> {
    let mut all = vec![&options.tls];
    all.extend(options.websocket.iter().map(|own| &own.tls));
    all.extend(options.http_gateway.iter().map(|own| &own.tls));
    all.extend(options.console.iter().map(|own| &own.tls));
    all.extend(options.mqtt.iter().map(|own| &own.tls));
    all.extend(options.cluster.iter().map(|own| &own.tls));
    if let Some(gateway) = &options.gateway {
        all.push(&gateway.tls);
        all.extend(gateway.gateways.iter().map(|remote| &remote.tls));
    }
    if let Some(leafnodes) = &options.leafnodes {
        all.push(&leafnodes.tls);
        for remote in &leafnodes.remotes {
            all.push(&remote.tls);
            all.extend(remote.proxy.iter().map(|proxy| &proxy.tls));
        }
    }
    all.into_iter().flatten().collect()
}
