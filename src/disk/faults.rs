//! Tracks the streams whose files cannot be written, for health checks and advisories. *On threads
//! that may block.*
#![allow(
    clippy::disallowed_types,
    reason = "the lock is held for some nanoseconds once per commit batch"
)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;
use trunkline_log::{FileError, StreamDirectory};

/// Shared by the workers and the monitor.
#[derive(Debug, Default)]
pub struct StoreFaults {
    /// The streams whose last write failed, keyed by number. The value is `None` after a first
    /// failure, which may be specific to one file or caused by an oversized preallocation.
    failing: Mutex<FailingStreams>,
    disk_became_full: Notify,
}

type FailingStreams = BTreeMap<u64, Option<WriteFailure>>;

/// A stream whose writes have failed repeatedly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteFailure {
    pub directory: Arc<StreamDirectory>,
    pub error: FileError,
}

impl StoreFaults {
    /// Returns one of the current write failures, if there is any.
    pub fn any_failure(&self) -> Option<WriteFailure> {
        self.lock().values().flatten().next().cloned()
    }

    /// Waits until the disk becomes full, and returns an affected stream. It completes again only
    /// after all streams have recovered, and the disk has become full again. Only one task may
    /// wait.
    pub async fn wait_for_full_disk(&self) -> Arc<StreamDirectory> {
        loop {
            self.disk_became_full.notified().await;
            if let Some(failure) = first_disk_full(&self.lock()) {
                return Arc::clone(&failure.directory);
            }
        }
    }

    /// Records the result of a stream's write. Removing its files counts as a write.
    pub(super) fn record_write(&self, directory: &Arc<StreamDirectory>, error: Option<FileError>) {
        let mut failing = self.lock();
        let Some(error) = error else {
            failing.remove(&directory.number);
            return;
        };

        let is_repeated = failing.contains_key(&directory.number);
        if is_repeated && error == FileError::Full && first_disk_full(&failing).is_none() {
            self.disk_became_full.notify_one();
        }
        let failure = is_repeated.then(|| WriteFailure {
            directory: Arc::clone(directory),
            error,
        });
        failing.insert(directory.number, failure);
    }

    fn lock(&self) -> MutexGuard<'_, FailingStreams> {
        self.failing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn first_disk_full(failing: &FailingStreams) -> Option<&WriteFailure> {
    let mut failures = failing.values().flatten();
    failures.find(|failure| failure.error == FileError::Full)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::{block_on, poll_once};

    #[test]
    fn a_full_disk_is_reported_once_until_all_streams_have_space() {
        let [a, b] = [1, 2].map(|number| {
            Arc::new(StreamDirectory {
                account: "A".to_owned(),
                stream: format!("S{number}"),
                number,
            })
        });
        let failures = StoreFaults::default();
        let told = || block_on(poll_once(failures.wait_for_full_disk()));
        failures.record_write(&b, Some(FileError::Full));
        assert_eq!((told(), failures.any_failure()), (None, None));
        (0..2).for_each(|_| failures.record_write(&a, Some(FileError::Failed)));
        assert_eq!(told(), None);
        failures.record_write(&b, Some(FileError::Full));
        assert_eq!(told(), Some(Arc::clone(&b)));
        failures.record_write(&a, Some(FileError::Full));
        failures.record_write(&b, None);
        assert_eq!(told(), None);
        assert_eq!(
            failures
                .any_failure()
                .map(|failure| failure.directory.number),
            Some(1)
        );
        failures.record_write(&a, None);
        assert_eq!(failures.any_failure(), None);
        (0..2).for_each(|_| failures.record_write(&a, Some(FileError::Full)));
        assert_eq!(told(), Some(a));
    }
}
