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

use super::STREAM;
use crate::advisory::Loss;
use crate::config::Retention;
use crate::consumer::ConsumerState;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use trunkline_log::{Doubt, FileOffset, Report, SavedState};

/// What damage has left for a user to decide. It is saved with the stream's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::stream) struct Damage {
    pub(in crate::stream) is_unconfirmed: bool,
    pub(in crate::stream) offline_consumers: BTreeSet<String>,
    /// Those of them that this release has taken offline. An earlier one also does that to a whole
    /// consumer with order by key, whose records it cannot read.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(in crate::stream) proven_damaged: BTreeSet<String>,
    /// Release 0.5 keeps its last loss here. A leader moves it to the list of losses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::stream) loss: Option<Box<Loss>>,
    /// The gaps in the log that were known at the last update.
    confirmed_gaps: BTreeSet<FileOffset>,
    /// What is left of the records of offline consumers.
    #[serde(skip)]
    pub(in crate::stream) remains: BTreeMap<Box<[u8]>, SavedState>,
    /// The consumers that the start has set back.
    #[serde(skip)]
    pub(in crate::stream) set_back: Vec<String>,
}

impl Damage {
    pub(in crate::stream) fn is_none(&self) -> bool {
        !self.needs_user() && self.confirmed_gaps.is_empty() && self.loss.is_none()
    }

    pub(in crate::stream) fn needs_user(&self) -> bool {
        self.is_unconfirmed || !self.offline_consumers.is_empty()
    }

    /// A user has given the configuration, which is saved next. Returns whether it was unconfirmed.
    pub(in crate::stream) fn confirm(&mut self, report: Option<&Report>) -> bool {
        let gaps = report.map(|report| &report.gaps[..]);
        self.confirmed_gaps = gaps.unwrap_or_default().iter().copied().collect();
        std::mem::take(&mut self.is_unconfirmed)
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
            if is_whole {
                Some((whole, false))
            } else {
                Some((after(first)?, true))
            }
        }
    }
}
