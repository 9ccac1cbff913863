//! How a stream copes when corruption has destroyed records of its configuration or its consumers.
//! *Control path.*
//!
//! - A configuration that may be outdated is *unconfirmed*. The stream works, but neither its
//!   limits nor interest retention remove a message until a user updates the stream.
//! - A consumer that has lost a record is *offline* until a user recreates or deletes it. An
//!   interest stream keeps all messages in the meantime.
//! - A consumer that may have lost a record resumes at a position where it skips no message.
//!
//! None of this is persisted at startup, so repairing the files undoes it. The damage is only saved
//! with the stream's configuration when the corrupt files are about to be deleted.

use super::{STREAM, progress_after};
use crate::advisory::Loss;
use crate::config::Retention;
use crate::consumer::ConsumerState;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use trunkline_log::{DamageReport, FileOffset, SavedState, Suspicion};

/// The consequences of corruption that a user must resolve. Saved with the stream's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::stream) struct Damage {
    pub(in crate::stream) is_unconfirmed: bool,
    pub(in crate::stream) offline_consumers: BTreeSet<String>,
    /// The offline consumers that are known to be damaged, because this release took them offline.
    /// An earlier release also takes an intact consumer offline if it has per-key ordering, because
    /// that release cannot read its records.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(in crate::stream) proven_damaged: BTreeSet<String>,
    /// Release 0.5 stores its last loss here. A leader moves it to the list of losses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::stream) loss: Option<Box<Loss>>,
    /// The gaps in the log that were known at the last update.
    confirmed_gaps: BTreeSet<FileOffset>,
    /// The remaining records of offline consumers.
    #[serde(skip)]
    pub(in crate::stream) remains: BTreeMap<Box<[u8]>, SavedState>,
    /// The consumers that were rewound at startup.
    #[serde(skip)]
    pub(in crate::stream) rewound_consumers: Vec<String>,
}

impl Damage {
    pub(in crate::stream) fn is_none(&self) -> bool {
        !self.needs_operator() && self.confirmed_gaps.is_empty() && self.loss.is_none()
    }

    pub(in crate::stream) fn needs_operator(&self) -> bool {
        self.is_unconfirmed || !self.offline_consumers.is_empty()
    }

    /// Confirms the configuration, which a user has just supplied and which is saved next. Returns
    /// whether it was unconfirmed.
    pub(in crate::stream) fn confirm(&mut self, report: Option<&DamageReport>) -> bool {
        let gaps = report.map(|report| &report.gaps[..]);
        self.confirmed_gaps = gaps.unwrap_or_default().iter().copied().collect();
        std::mem::take(&mut self.is_unconfirmed)
    }

    /// Adds the corruption found while opening the log.
    pub(in crate::stream) fn add(&mut self, report: &DamageReport, retention: Retention) {
        // A gap (an unreadable part of the log) may have held all the records of a consumer, even
        // if the stream's configuration was written after it.
        let is_new = |gap| !self.confirmed_gaps.contains(gap);
        let may_lack_consumer = retention == Retention::Interest && report.gaps.iter().any(is_new);
        self.is_unconfirmed |= report.suspect_states.contains_key(STREAM) || may_lack_consumer;
    }
}

/// Returns a consumer's progress, and whether that is older than its last record. Returns `None` if
/// it is unreadable.
///
/// Progress is stored as a full value followed by deltas. If the delta for a delivery is lost in a
/// gap, nothing else shows that the message awaits its ack. The deltas after a gap are therefore
/// only used if everything that may have been delivered in the gap is acknowledged.
pub(in crate::stream) fn safe_progress(
    saved: &SavedState,
    suspicion: Option<Suspicion>,
) -> Option<(ConsumerState, bool)> {
    let state_after = |count| progress_after(saved, count);
    let latest = state_after(saved.changes.len())?;
    match suspicion {
        None => Some((latest, false)),
        Some(Suspicion::Lost) => None,
        Some(Suspicion::Gaps { first, last }) => {
            // `first` and `last` are the indices in `saved.changes` at which the first and the last
            // gap lie.
            let is_complete = first == saved.changes.len()
                || last < saved.changes.len() && latest.has_settled(&state_after(last + 1)?);
            if is_complete {
                Some((latest, false))
            } else {
                Some((state_after(first)?, true))
            }
        }
    }
}
