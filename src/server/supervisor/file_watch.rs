//! Detects changes to the files of a `tls` block with `watch_files`. *Control path.* Any function
//! may block on a file.
//!
//! It polls the files' metadata, following symbolic links. inotify would miss changes on network
//! file systems. It would also miss a symlink that is swapped further up the path, as in
//! Kubernetes.
//!
//! Invariant: a change is reported once, when two consecutive polls have seen the same files.
//!
//! A file whose writer pauses for more than a second between two certificates or CRLs looks
//! complete, so files should be replaced with a rename.

use std::fs::metadata;
use std::os::unix::fs::MetadataExt;
use trunkline_configuration::config::{Options, Tls};

/// A `tls` block, and the state of its files.
#[derive(Clone, Debug)]
pub(super) struct WatchedBlock {
    pub(super) tls: Tls,
    /// The files' stamps when they were last read, successfully or not.
    loaded: Stamps,
    /// The files' stamps at the last poll.
    polled: Stamps,
}

/// One stamp per file of a block, or `None` if the file is missing.
type Stamps = Vec<Option<Stamp>>;

/// Identifies a version of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stamp {
    device: u64,
    inode: u64,
    size: u64,
    /// The ctime. Unlike the mtime, it also changes with the permissions, and no program can set it
    /// back.
    ctime_seconds: i64,
    ctime_nanoseconds: i64,
}

impl WatchedBlock {
    /// Returns the blocks whose files are watched, without duplicates.
    ///
    /// Call this before reading the files, so that no change is missed in between.
    pub(super) fn all(options: &Options) -> Vec<WatchedBlock> {
        let mut blocks: Vec<WatchedBlock> = Vec::new();
        for tls in tls_blocks(options) {
            if tls.watches_files && blocks.iter().all(|block| block.tls != *tls) {
                let polled = stamps(tls);
                blocks.push(WatchedBlock {
                    tls: tls.clone(),
                    loaded: polled.clone(),
                    polled,
                });
            }
        }
        blocks
    }

    /// Polls the files. Returns whether they have changed, and have been stable since the last
    /// poll.
    pub(super) fn poll(&mut self) -> bool {
        let previous = std::mem::replace(&mut self.polled, stamps(&self.tls));
        let is_due = self.polled == previous && self.polled != self.loaded;
        if is_due {
            self.loaded = previous;
        }
        is_due
    }

    /// Whether the files have changed since the last poll. If so, a later poll reports them.
    pub(super) fn has_changed_again(&self) -> bool {
        stamps(&self.tls) != self.polled
    }
}

fn stamps(tls: &Tls) -> Stamps {
    let file_stamps = tls.files().map(|path| {
        let meta = metadata(path).ok()?;
        Some(Stamp {
            device: meta.dev(),
            inode: meta.ino(),
            size: meta.size(),
            ctime_seconds: meta.ctime(),
            ctime_nanoseconds: meta.ctime_nsec(),
        })
    });
    file_stamps.collect()
}

/// All `tls` blocks of listeners and links.
fn tls_blocks(options: &Options) -> Vec<&Tls> {
    let mut blocks = vec![&options.tls];
    blocks.extend(options.websocket.iter().map(|config| &config.tls));
    blocks.extend(options.http_gateway.iter().map(|config| &config.tls));
    blocks.extend(options.console.iter().map(|config| &config.tls));
    blocks.extend(options.mqtt.iter().map(|config| &config.tls));
    blocks.extend(options.cluster.iter().map(|config| &config.tls));
    if let Some(gateway) = &options.gateway {
        blocks.push(&gateway.tls);
        blocks.extend(gateway.gateways.iter().map(|remote| &remote.tls));
    }
    if let Some(leafnodes) = &options.leafnodes {
        blocks.push(&leafnodes.tls);
        for remote in &leafnodes.remotes {
            blocks.push(&remote.tls);
            blocks.extend(remote.proxy.iter().map(|proxy| &proxy.tls));
        }
    }
    blocks.into_iter().flatten().collect()
}
