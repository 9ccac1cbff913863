//! Notices that the files of a `tls` block with `watch_files` have changed. *Control path.* Each
//! function may wait for a file.
//!
//! It compares the files with the last look, and follows symbolic links. inotify would miss changes
//! on network file systems, and a link that is swapped further up in the path, as in Kubernetes.
//!
//! Invariant: a change is reported once, when two looks in a row have seen the same files.

use std::fs::metadata;
use std::os::unix::fs::MetadataExt;
use trunkline_configuration::config::{Options, Tls};

/// A `tls` block, and the state of its files.
#[derive(Clone, Debug)]
pub(super) struct WatchedBlock {
    pub(super) tls: Tls,
    /// When the files were read last, with or without success.
    read: Stamps,
    /// At the last look.
    seen: Stamps,
}

/// One for each file of a block; `None` if the file is missing.
type Stamps = Vec<Option<Stamp>>;

/// Tells one version of a file from another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stamp {
    inode: (u64, u64),
    bytes: u64,
    /// Also changes with the permissions, and no program can set it back.
    changed_at: (i64, i64),
}

impl WatchedBlock {
    /// The blocks whose files are watched. Equal blocks count as one.
    ///
    /// Call it before the files are read, so that no change gets lost in between.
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

    /// Returns whether the files have changed, and have not changed again since the last look.
    pub(super) fn look(&mut self) -> bool {
        let before = std::mem::replace(&mut self.seen, stamps(&self.tls));
        let is_due = self.seen == before && self.seen != self.read;
        if is_due {
            self.read = before;
        }
        is_due
    }

    /// Whether the files are not those of the last look any more. A later look reports them then.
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
