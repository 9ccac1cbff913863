//! The history of streams: who changed what, and which unfinished messages were discarded (*lost
//! work*). *Control path.*
//!
//! ```text
//! shards ──queue──▶ History ──▶ EventTable ──▶ console, $TRUNKLINE.HISTORY, alerts
//!                     │  ▲          └────────▶ the file %history
//!                     ▼  │
//!                other servers (through the system services)
//! ```
//!
//! Every server keeps the events of the whole cluster, so they outlive a stream and its servers
//! (docs/decisions/0066). They do not outlive their account.
//!
//! | file | contents |
//! |---|---|
//! | this one | receives events from the shards and from other servers |
//! | `table` | the bounded set of events |
//! | `repair` | finds the events that another server lacks |
//! | `storage` | reads and writes the file |
//! | `logging` | logs lost work |
//! | `text` | describes an event in words |

mod logging;
mod repair;
mod storage;
mod table;
mod text;

pub use repair::EventRange;
pub use table::{EventTable, is_major};
pub(crate) use text::pluralize;
pub use text::{public_json, summary};

use crate::context::MonitorContext;
use futures_lite::future::or;
use logging::Unlogged;
use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use storage::Storage;
use tokio::sync::{Mutex, Notify};
use tokio::task::{spawn_local, yield_now};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use trunkline_base::fair_queue::Queued;
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::Options;
use trunkline_disk::history_file::HistoryFile;
use trunkline_jetstream::history::Event;
use trunkline_protocols::events::server_hash;
use trunkline_runtime::history_queue::HistoryQueue;

/// A short queue is read at most this often, so that a stream that keeps discarding messages does
/// not wake the monitor in every turn.
const RECEIVE_INTERVAL: Duration = Duration::from_millis(100);
/// A reload adds an account to the shards first, so the monitor may learn of it this much later.
const NEW_ACCOUNT_DELAY: Duration = Duration::from_secs(5);
/// Maximum size of the events that are broadcast at once. A pause of a microsecond per byte
/// follows, so that the history takes at most 1 MB/s of a route.
const BROADCAST_BYTES_MAX: u64 = 256 << 10;

/// Where the events of this server come from, and where they are stored.
#[derive(Debug)]
pub struct HistorySource {
    pub queue: HistoryQueue,
    pub file: HistoryFile,
}

#[derive(Debug, Default)]
pub struct History {
    /// This and `storage` are empty without JetStream.
    queue: OnceCell<HistoryQueue>,
    storage: OnceCell<Arc<Mutex<Storage>>>,
    table: RefCell<EventTable>,
    kept_accounts: RefCell<KeptAccounts>,
    /// Notified when a shard reports an event of an account that is not kept.
    unknown_account_notify: Notify,
    last_event_number: Cell<u64>,
    unsent_notify: Notify,
    next_broadcast_at: Cell<Option<Instant>>,
    unlogged: RefCell<Unlogged>,
    unlogged_notify: Notify,
    /// Whether the file has events that must go, or lacks some that are no longer marked as
    /// unsaved.
    needs_rewrite: Cell<bool>,
    unsaved_notify: Notify,
}

/// The accounts that have a history.
#[derive(Debug)]
enum KeptAccounts {
    Configured(BTreeSet<String>),
    /// In operator mode, a server knows only the accounts that it has loaded or deleted.
    AllExcept(Arc<BTreeSet<String>>),
}

impl Default for KeptAccounts {
    fn default() -> KeptAccounts {
        KeptAccounts::AllExcept(Arc::default())
    }
}

/// Loads the stored history, and starts the tasks that maintain it.
pub(crate) fn start(context: &Rc<MonitorContext>, source: Option<HistorySource>) {
    context.forget_removed_accounts();
    spawn_local(accounts_loop(Rc::clone(context)));
    let Some(HistorySource { queue, file }) = source else {
        return;
    };

    let storage = Arc::new(Mutex::new(storage::load(context, file)));
    context.history.storage.get_or_init(|| storage);
    context.history.queue.get_or_init(|| queue.clone());
    spawn_local(receive_loop(Rc::clone(context), queue));
    spawn_local(storage::save_loop(Rc::clone(context)));
    spawn_local(logging::log_loop(Rc::clone(context)));
}

async fn accounts_loop(mut context: Rc<MonitorContext>) {
    loop {
        let unknown_account = async {
            context.history.unknown_account_notify.notified().await;
            sleep(NEW_ACCOUNT_DELAY).await;
        };
        or(context.wait_for_change(), unknown_account).await;
        context = context.current();
        context.forget_removed_accounts();
    }
}

async fn receive_loop(context: Rc<MonitorContext>, queue: HistoryQueue) {
    loop {
        queue.wait().await;
        context.receive_events();
        // During a flood neither wait blocks, and pages must still be served.
        yield_now().await;
        let _ = timeout(RECEIVE_INTERVAL, queue.wait_until_urgent()).await;
    }
}

fn is_shared(options: &Options) -> bool {
    options.cluster.is_some() && !options.no_system_account
}

impl History {
    fn keeps(&self, account: &str) -> bool {
        match &*self.kept_accounts.borrow() {
            KeptAccounts::Configured(accounts) => accounts.contains(account),
            KeptAccounts::AllExcept(deleted) => !deleted.contains(account),
        }
    }

    fn request_rewrite(&self) {
        self.needs_rewrite.set(true);
        self.unsaved_notify.notify_one();
    }

    /// Waits until [`History::take_unsent`] has events, and may be called again.
    pub async fn wait_for_unsent(&self) {
        while self.table.borrow().unsent.is_empty() {
            self.unsent_notify.notified().await;
        }
        if let Some(at) = self.next_broadcast_at.get() {
            sleep_until(at).await;
        }
    }

    /// Takes the next events to broadcast, oldest first.
    pub fn take_unsent(&self) -> Vec<Arc<Event>> {
        let mut table = self.table.borrow_mut();
        let mut events = Vec::new();
        let mut bytes = 0;
        while bytes < BROADCAST_BYTES_MAX
            && let Some((_, event)) = table.unsent.pop_first()
        {
            bytes += event.bytes() as u64;
            events.push(event);
        }

        let next_at = Instant::now() + Duration::from_micros(bytes);
        self.next_broadcast_at.set(Some(next_at));
        events
    }

    /// Returns the requests for those of another server's offers that may have new events.
    pub fn handle_offers(&self, offers: Vec<EventRange>) -> Vec<EventRange> {
        let table = self.table.borrow();
        offers
            .into_iter()
            .filter(|offer| offer.account.as_ref().is_none_or(|name| self.keeps(name)))
            .filter_map(|offer| table.handle_offer(offer))
            .collect()
    }

    /// Queues events that another server has requested, and returns further offers for it.
    pub fn handle_requests(&self, requests: &[EventRange]) -> Vec<EventRange> {
        let mut table = self.table.borrow_mut();
        let offers = requests
            .iter()
            .flat_map(|request| table.handle_request(request))
            .collect();
        self.unsent_notify.notify_one();
        offers
    }
}

impl MonitorContext {
    /// The current history, including the events that the shards have just sent.
    pub fn events(&self) -> Ref<'_, EventTable> {
        self.receive_events();
        self.history.table.borrow_mut().expire(self.wall_nanos());
        self.history.table.borrow()
    }

    /// Adds events that another server has sent.
    pub fn merge_events(&self, events: impl Iterator<Item = Event>) {
        let history = &self.history;
        let mut table = history.table.borrow_mut();
        for event in events {
            if history.keeps(&event.account) && table.merge(event, self.wall_nanos()) {
                history.unsaved_notify.notify_one();
            }
        }
    }

    fn forget_removed_accounts(&self) {
        let history = &self.history;
        let state = &self.server_state;
        let kept_accounts = if state.options.trust().is_some() {
            KeptAccounts::AllExcept(Arc::clone(&state.deleted_accounts))
        } else {
            let names = self.accounts().map(|(_, account)| account.name.clone());
            KeptAccounts::Configured(names.collect())
        };
        history.kept_accounts.replace(kept_accounts);

        let mut table = history.table.borrow_mut();
        let removed = table.accounts().filter(|account| !history.keeps(account));
        for account in Vec::from_iter(removed.map(str::to_owned)) {
            table.forget(&account);
            history.request_rewrite();
        }
    }

    fn receive_events(&self) {
        let history = &self.history;
        let Some(mut batch) = history.queue.get().map(HistoryQueue::take) else {
            return;
        };
        while let Some(event) = batch.events.pop() {
            self.add_event(event);
        }
        if batch.dropped > 0 {
            history.unlogged.borrow_mut().dropped += batch.dropped;
            history.unlogged_notify.notify_one();
        }
    }

    /// Adds an event of this server.
    fn add_event(&self, mut event: Event) {
        let history = &self.history;
        if event.is_noop() {
            return;
        }
        if !history.keeps(&event.account) {
            history.unknown_account_notify.notify_one();
        }

        let info = &self.server_state.info;
        event.server.clone_from(&info.server_name);
        if event.id.is_empty() {
            // The server id is new after each start. The number orders events with equal times.
            history.last_event_number.update(|number| number + 1);
            let run_id = server_hash(&info.server_id);
            event.id = format!("{run_id}-{:010}", history.last_event_number.get());
        }

        let lost_work = event.lost_work();
        let is_shared = is_shared(&self.server_state.options);
        let event = (history.table.borrow_mut()).add(event, is_shared, self.wall_nanos());
        history.unsaved_notify.notify_one();
        history.unsent_notify.notify_one();
        if lost_work > 0 {
            history.unlogged.borrow_mut().add(&event, lost_work);
            history.unlogged_notify.notify_one();
        }
    }

    fn wall_nanos(&self) -> u64 {
        u64::try_from(self.since_epoch().as_nanos()).unwrap_or(u64::MAX)
    }

    fn log(&self, level: Level, text: String) {
        self.server_state.logger.log(Record::new(level, text));
    }
}
