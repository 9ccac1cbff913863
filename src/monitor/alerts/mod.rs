//! Alerts about this server, for `/jsz`, the metrics and the console. *Control path.*
//!
//! Invariant: however many pages request them, streams and consumers are scanned at a limited rate,
//! which falls as their number grows.
//!
//! | file | contents |
//! |---|---|
//! | `rules`, `link_rules` | alerts for the server, its cluster and its links |
//! | `stream_rules`, `archive_rules` | alerts for streams, consumers and the archive |
//! | `expiry_rules` | certificates and tokens that expire soon |
//! | `ledger_rules` | work that a stream or a consumer has lost |
//! | `event_rules` | work discarded by a request or an expired consumer |
//! | `ratios` | failure ratios: work of which most, or nearly all, fails |
//! | `failures` | work that is rejected, dropped or given up, for any reason |
//! | `restarts`, `silences` | suppression of alerts that are planned or acknowledged |
//! | `start_times` | when each alert started |
//! | `account_limits` | each account's usage of its limits |
//! | `backlog`, `fsyncs` | a growing backlog, and a stalling disk |
//! | `snapshot` | a snapshot of streams and consumers, with their lag trends |
//! | `dead_letters` | the dead letters in those streams |
//! | `history` | the last hour of counters, and the servers that have left |

pub mod account_limits;
mod archive_rules;
mod backlog;
pub(crate) mod dead_letters;
mod event_rules;
pub(crate) mod expiry_rules;
pub mod failures;
pub mod fsyncs;
pub mod history;
pub(crate) mod ledger_rules;
pub mod link_rules;
mod ratios;
pub mod restarts;
pub mod rules;
pub mod silences;
pub mod snapshot;
mod start_times;
pub mod stream_rules;

use super::context::MonitorContext;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use trunkline_log::{FileError, StreamDirectory};

/// Number of history samples between background evaluations of the rules. These evaluations give an
/// alert its start time before a console or a scraper requests it.
const STEPS_PER_EVALUATION: u64 = 6;

/// The state that is kept between requests.
#[derive(Debug, Default)]
pub struct AlertState {
    snapshot: Mutex<Rc<snapshot::Snapshot>>,
    pub history: RefCell<history::History>,
    pub restarts: RefCell<restarts::Restarts>,
    pub silences: RefCell<silences::Silences>,
    start_times: RefCell<start_times::StartTimes>,
}

/// The background task that records the history and trends, so that a page has them as soon as it
/// opens.
pub(super) async fn record(context: Rc<MonitorContext>) {
    let step = Duration::from_secs(history::STEP_SECONDS);
    for round in 0..=u64::MAX {
        // Ignore errors: an unresponsive shard just leaves a gap.
        let context = context.current();
        let _ = history::record(&context).await;
        if let Ok(snapshot) =
            snapshot::get_or_refresh(&context, snapshot::Freshness::Background).await
            && round % STEPS_PER_EVALUATION == STEPS_PER_EVALUATION - 1
        {
            let _ = rules::evaluate(&context, &snapshot).await;
        }
        drop(context);
        tokio::time::sleep(step).await;
    }
}

/// A stream that cannot write or read its files, if there is one, and the reason.
pub(super) fn disk_error(context: &MonitorContext) -> Option<(Arc<StreamDirectory>, &'static str)> {
    let store = context.server_state.store.as_ref()?;
    Some(match store.faults.any_failure() {
        Some(failure) if failure.error == FileError::Full => {
            (failure.directory, "cannot write: the disk is full")
        }
        Some(failure) => (failure.directory, "cannot write: the disk has an error"),
        None => (store.unreadable_stream()?, "cannot read its files"),
    })
}
