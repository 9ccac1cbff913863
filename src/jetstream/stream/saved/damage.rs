//! What a stream does when damage has taken records of its configuration or of its consumers.
//! *Control path.*
//!
//! - A configuration that may not be the last one is *unconfirmed*. The stream works, but no limit,
//!   age or interest removes a message until a user updates it.
//! - A consumer that has lost a record is *offline* until a user creates or deletes it. A stream
//!   with interest retention keeps all messages meanwhile.
//! - A consumer that only may have lost one goes on where it skips no message.
//!
//! A start writes none of this down: if the files are repaired, all is well again. Only when the
//! damaged files are about to go does the stream's configuration take over what they have told.

use super::{STREAM, config_of};
use crate::config::Retention;
use crate::consumer::ConsumerState;
use crate::stream::Stream;
use crate::stream::jobs::Job;
use crate::stream::retention::TrimSubjects;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_log::{Doubt, Filter, Place, Report, SavedState};

/// What damage has left for a user to decide. It is saved with the stream's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::stream) struct Damage {
    pub(in crate::stream) is_unconfirmed: bool,
    pub(in crate::stream) offline_consumers: BTreeSet<String>,
    /// The gaps in the log that were known at the last update.
    confirmed_gaps: BTreeSet<Place>,
    /// What is left of the records of offline consumers.
    #[serde(skip)]
    pub(in crate::stream) remains: BTreeMap<Box<[u8]>, SavedState>,
    /// The consumers that the start has set back.
    #[serde(skip)]
    pub(in crate::stream) set_back: Vec<String>,
}

impl Damage {
    pub(in crate::stream) fn is_none(&self) -> bool {
        !self.needs_user() && self.confirmed_gaps.is_empty()
    }

    pub(in crate::stream) fn needs_user(&self) -> bool {
        self.is_unconfirmed || !self.offline_consumers.is_empty()
    }

    /// Takes in what the opening of the log has found.
    pub(in crate::stream) fn add(&mut self, report: &Report, retention: Retention) {
        // A gap before the configuration may have held all there was of a consumer.
        let is_new = |gap| !self.confirmed_gaps.contains(gap);
        let may_lack_consumer = retention == Retention::Interest && report.gaps.iter().any(is_new);
        self.is_unconfirmed |= report.doubts.contains_key(STREAM) || may_lack_consumer;
    }
}

/// The progress of a consumer, and whether it is older than its last record. `None` if it cannot be
/// read.
///
/// Only the change that notes a delivery says that the message waits for its ack. So the changes
/// after a gap are used only if all is acknowledged that may have been delivered in it.
pub(in crate::stream) fn safe_progress(
    saved: &SavedState,
    doubt: Option<Doubt>,
) -> Option<(ConsumerState, bool)> {
    let after = |count: usize| {
        let mut state = ConsumerState::read(&saved.value).ok()?;
        for change in saved.changes.iter().take(count) {
            state.change(change).ok()?;
        }
        Some(state)
    };
    let whole = after(saved.changes.len())?;
    match doubt {
        None => Some((whole, false)),
        Some(Doubt::Lost) => None,
        Some(Doubt::Gaps { first, last }) => {
            let is_whole = first == saved.changes.len()
                || last < saved.changes.len() && whole.has_settled(&after(last + 1)?);
            match is_whole {
                true => Some((whole, false)),
                false => Some((after(first)?, true)),
            }
        }
    }
}

impl Stream {
    /// What keeps the stream from being healthy until a user acts, as the rest of a sentence.
    pub fn open_damage(&self) -> Option<String> {
        if self.damage.is_unconfirmed {
            let text = "may have lost a change of its configuration or of its consumers to \
                        damage: check them, and update the stream. Until then its limits remove \
                        no message";
            return Some(text.to_owned());
        }
        let name = self.damage.offline_consumers.first()?;
        Some(format!(
            "has the damaged consumer {name:?}: create it again, or delete it"
        ))
    }

    /// What an operator should know about its consumers after a start.
    pub fn damaged_consumers(&self) -> impl Iterator<Item = (&str, &'static str)> {
        let offline = "is damaged, and offline until it is created again or deleted";
        let set_back = "may have lost progress to damage, and delivers some messages again";
        let Damage {
            offline_consumers: names,
            set_back: others,
            ..
        } = &self.damage;
        let names = names.iter().map(move |name| (&**name, offline));
        names.chain(others.iter().map(move |name| (&**name, set_back)))
    }

    /// Whether it is not known which messages consumers want.
    #[inline]
    pub(in crate::stream) fn has_unknown_interest(&self) -> bool {
        self.config.retention == Retention::Interest && self.damage.needs_user()
    }

    /// A user has given the configuration, which is saved next.
    pub(in crate::stream) fn confirm_config(&mut self) {
        let gaps = self.log.damage().map(|report| &report.gaps[..]);
        self.damage.confirmed_gaps = gaps.unwrap_or_default().iter().copied().collect();
        if std::mem::take(&mut self.damage.is_unconfirmed) {
            let trim = TrimSubjects::default();
            self.jobs.push(Job::TrimSubjects(trim));
            self.jobs.push(Job::Trim);
            self.interest_ended(Filter::all());
        }
    }

    /// A user has created or deleted a consumer. Returns whether an offline one has given way.
    pub(in crate::stream) fn forget_offline_consumer(&mut self, name: &str) -> bool {
        if !self.damage.offline_consumers.remove(name) {
            return false;
        }
        for state in [&config_of(name)[..], name.as_bytes()] {
            self.damage.remains.remove(state);
            self.log.remove_state(state);
        }
        self.save(STREAM);
        self.interest_ended(Filter::all());
        true
    }

    /// Writes anew what is left of a state of an offline consumer. Returns whether there is any.
    pub(in crate::stream) fn save_remains(&mut self, name: &[u8]) -> bool {
        let Some(saved) = self.damage.remains.get(name) else {
            return false;
        };
        self.log.put_state(name, &saved.value);
        for change in &saved.changes {
            self.log.change_state(name, change);
        }
        true
    }
}
