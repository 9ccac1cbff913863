//! The definitions of consumers, of which the catalog of a cluster keeps a copy. *Control path.*
//!
//! A stream in memory loses its consumers with a restart. So it answers a request that changes one
//! when the catalog has that change, unless the catalog is away.

use super::feeding::without_start;
use crate::config::Storage;
use crate::consumer::Moment;
use crate::stream::jobs::Job;
use crate::stream::saved::config_of;
use crate::stream::{Rest, Role, Stream};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_log::SavedState;

/// The lasting consumers that have changed, while the host watches them.
#[derive(Debug, Default)]
pub(super) struct Watch {
    /// The host has not heard of these.
    redefined: BTreeSet<String>,
    /// Answers about these wait.
    unconfirmed: BTreeSet<String>,
}

/// An answer that waits until the catalog has the definition of a consumer, or its removal.
#[derive(Debug)]
pub(in crate::stream) struct Confirmation {
    consumer: String,
    to: Box<[u8]>,
    payload: Vec<u8>,
}

impl Confirmation {
    pub(in crate::stream) fn run(&self, stream: &mut Stream) -> Rest {
        if stream.awaits_catalog(&self.consumer) {
            return Rest::Reading;
        }
        stream.answer(&self.to, b"", &self.payload);
        Rest::Idle
    }
}

impl Stream {
    /// Notes from now on which consumers change. Returns all that the host must look at first.
    pub fn watch_definitions(&mut self) -> Vec<String> {
        let unconfirmed = self
            .consumers
            .watch
            .get_or_insert_default()
            .unconfirmed
            .clone();
        let lasting = self.consumers.iter().filter(|it| it.config().is_lasting());
        let names = lasting.map(|it| it.name().to_owned());
        names.chain(unconfirmed).collect()
    }

    /// The consumers that were created, changed or removed since the last call.
    #[inline]
    pub fn take_redefined(&mut self) -> BTreeSet<String> {
        let watch = self.consumers.watch.as_mut();
        watch.map_or_else(BTreeSet::new, |it| std::mem::take(&mut it.redefined))
    }

    /// What the catalog should have of a consumer. `None` if there is no such lasting one.
    pub fn definition(&self, name: &str) -> Option<Vec<u8>> {
        let is_lasting = self.consumers.get(name)?.config().is_lasting();
        self.saved_config(name).filter(|_| is_lasting)
    }

    /// Whether damage has taken the records of a consumer.
    pub fn is_offline_consumer(&self, name: &str) -> bool {
        self.damage.offline_consumers.contains(name)
    }

    /// The catalog has what the stream has of a consumer. Returns whether answers have waited.
    pub fn confirm_definition(&mut self, name: &str) -> bool {
        let watch = self.consumers.watch.as_mut();
        watch.is_some_and(|it| it.unconfirmed.remove(name))
    }

    /// No answer waits for the catalog any longer. Returns whether one has.
    pub fn confirm_all_definitions(&mut self) -> bool {
        let watch = self.consumers.watch.as_mut();
        watch.is_some_and(|it| !std::mem::take(&mut it.unconfirmed).is_empty())
    }

    /// Gives a stream without data these consumers, by name and definition. They begin anew.
    pub fn define_consumers<'a>(
        &mut self,
        all: impl Iterator<Item = (&'a str, &'a [u8])>,
        time: Moment,
    ) {
        let mut states = BTreeMap::new();
        for (name, value) in all {
            let state = config_of(name);
            let value = without_start(name, value).unwrap_or_else(|| value.to_vec());
            self.log.put_state(&state, &value);
            let changes = Vec::new();
            states.insert(state.into_boxed_slice(), SavedState { value, changes });
        }
        // A follower reads them when it takes over.
        if self.role == Role::Leading {
            self.time = time;
            self.restore_consumers(&states, &BTreeMap::new());
        }
    }

    /// A consumer is created, changes, or is about to be removed.
    pub(super) fn note_redefined(&mut self, name: &str) {
        let consumer = self.consumers.get(name);
        let is_lasting = consumer.is_none_or(|it| it.config().is_lasting());
        if let Some(watch) = self.consumers.watch.as_mut().filter(|_| is_lasting) {
            watch.redefined.insert(name.to_owned());
            if self.config.storage == Storage::Memory {
                watch.unconfirmed.insert(name.to_owned());
            }
        }
    }

    pub(super) fn awaits_catalog(&self, name: &str) -> bool {
        let watch = self.consumers.watch.as_ref();
        self.role == Role::Leading && watch.is_some_and(|it| it.unconfirmed.contains(name))
    }

    /// Answers a request that may have changed the definition of a consumer.
    pub(super) fn confirm(&mut self, consumer: &str, to: &[u8], payload: Vec<u8>) {
        self.begin(Job::Confirm(Box::new(Confirmation {
            consumer: consumer.to_owned(),
            to: to.into(),
            payload,
        })));
    }
}
