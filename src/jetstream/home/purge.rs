//! Deletes all streams of the account, when the system account orders it. *Control path.*

use super::Home;
use crate::advisory::{Action, Advisory};
use crate::consumer::{Interest, Moment};

/// How far the deletion of an account's streams is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purging {
    /// No restart brings one of them back.
    Done,
    /// The next step has work.
    More,
    /// The next step has work when the disk has done its own.
    Waiting,
    /// Some files could not be removed.
    Failed,
}

impl Home {
    /// Deletes one more stream. The caller repeats this until it is done or has failed. It needs no
    /// [`Home::run`] in between, but the work on files.
    pub fn purge_some(&mut self, time: Moment, clients: &mut dyn Interest) -> Purging {
        self.time = time;
        self.wake_some();
        self.endings.retry(time.now);
        self.endings.free_some();
        if let Some(name) = self.catalog.first_name().map(str::to_owned) {
            self.catalog.remove(&name);
            self.delete(&name, b"", Vec::new());
            self.usage.settle();
            let (name, action) = (&*name, Action::Delete);
            self.tell(&Advisory::Stream { name, action }, clients);
            return Purging::More;
        }
        match self.endings.progress() {
            Purging::Done if self.sleepers.are_unlisted => Purging::Failed,
            Purging::Done if self.has_deleted_sleepers() => Purging::Waiting,
            progress => progress,
        }
    }
}
