//! Finds what is wrong with this server, for `/jsz`, the metrics and the console. *Control path.*
//!
//! Invariant: however many pages ask, streams and consumers are counted only as often as their
//! number allows.
//!
//! | file | what |
//! |---|---|
//! | `rules`, `link_rules` | when the server, its cluster or a link is in trouble |
//! | `stream_rules`, `archive_rules` | the same for a stream, a consumer or the archive |
//! | `ledger_rules` | work that a stream or a consumer has lost |
//! | `event_rules` | work that a request or an expired consumer has discarded |
//! | `shares` | work of which most, or nearly all, fails |
//! | `failures` | work that is refused, dropped or given up, whatever the reason |
//! | `restarts`, `silences` | troubles that are planned, and those that users know of |
//! | `account_limits` | how much of each limit an account uses |
//! | `backlog`, `flushes` | a backlog that grows, and a disk that stalls |
//! | `census` | streams and consumers, with the trends of their lags |
//! | `letters` | the dead letters in these streams |
//! | `history` | the counters of the last hour, and the servers that have left |

pub mod account_limits;
mod archive_rules;
mod backlog;
pub mod census;
mod event_rules;
pub mod failures;
pub mod flushes;
pub mod history;
pub(crate) mod ledger_rules;
pub(crate) mod letters;
pub mod link_rules;
pub mod restarts;
pub mod rules;
mod shares;
pub mod silences;
pub mod stream_rules;

use super::context::MonitorContext;
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use trunkline_base::clock::Now;
use trunkline_log::{FileError, StreamDirectory};

/// The rules are evaluated once in this many steps even if nobody asks, so that an alert has its
/// start time when a console opens.
const STEPS_PER_EVALUATION: u64 = 6;

/// The figures that are kept between requests.
#[derive(Debug, Default)]
pub struct Trends {
    census: Mutex<Rc<census::Census>>,
    pub history: RefCell<history::History>,
    pub restarts: RefCell<restarts::Restarts>,
    pub silences: RefCell<silences::Silences>,
    /// When each active alert was first seen, by its key.
    first_seen: RefCell<HashMap<String, Now>>,
}

/// Keeps the history and the trends, so that a page has them when it opens.
pub(super) async fn record(context: Rc<MonitorContext>) {
    let step = Duration::from_secs(history::STEP_SECONDS);
    for round in 0_u64.. {
        // A shard that does not answer leaves a gap.
        let context = context.current();
        let _ = history::record(&context).await;
        if let Ok(census) = census::take(&context, census::Urgency::Background).await
            && round % STEPS_PER_EVALUATION == STEPS_PER_EVALUATION - 1
        {
            let _ = rules::find(&context, &census).await;
        }
        drop(context);
        tokio::time::sleep(step).await;
    }
}

/// Why a stream cannot write or read its files, if there is such a stream.
pub(super) fn disk_fault(context: &MonitorContext) -> Option<(Arc<StreamDirectory>, &'static str)> {
    let store = context.server_state.store.as_ref()?;
    Some(match store.faults.any() {
        Some(fault) if fault.error == FileError::Full => {
            (fault.directory, "cannot write: the disk is full")
        }
        Some(fault) => (fault.directory, "cannot write: the disk has an error"),
        None => (store.unreadable_stream()?, "cannot read its files"),
    })
}
