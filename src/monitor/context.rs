//! The context through which pages query the server. *Control path.*

use super::events::History;
use super::reply::Refusal;
use super::server_state::ServerState;
use super::site::{RequestCounts, Site};
use super::surveyor::Surveyor;
use super::troubles::Trends;
use super::troubles::rules::Trouble;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use trunkline_base::clock::{Now, WallClock};
use trunkline_base::ids::AccountId;
use trunkline_configuration::model::Account;
use trunkline_jetstream::cluster::report::CatalogReport;
use trunkline_os::machine::usage;
use trunkline_routing::links::Family;
use trunkline_shards::session::route::RouteRecord;
use trunkline_shards::shard::survey::EdgeFilter;

/// Everything that a page needs to query the server. A page that is being rendered during a reload
/// keeps the state that it started with.
#[derive(Clone, Debug)]
pub struct MonitorContext {
    pub server_state: Arc<ServerState>,
    newest: watch::Receiver<Arc<ServerState>>,
    pub surveyor: Rc<Surveyor>,
    requests: RequestCounts,
    pub(super) base_path: String,
    /// The wall clock offset. It changes only when the clock is stepped, so that a given instant is
    /// always shown as the same date.
    wall: Rc<Cell<WallClock>>,
    load: Rc<Cell<Load>>,
    watchers: Rc<Cell<usize>>,
    distant_servers: Rc<Cell<usize>>,
    pub trends: Rc<Trends>,
    pub history: Rc<History>,
}

/// The process's CPU usage, as last sampled for a page.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    at: Now,
    processor_time: Duration,
    percent: f64,
}

/// Maximum number of browsers that watch the dashboard. Each makes the monitor poll every shard
/// once per second.
pub const WATCHERS_MAX: usize = 32;

/// A guard that counts one browser watching the dashboard.
#[derive(Debug)]
pub struct Watcher(Rc<Cell<usize>>);

impl Drop for Watcher {
    fn drop(&mut self) {
        self.0.set(self.0.get().saturating_sub(1));
    }
}

/// The minimum interval over which CPU usage is measured.
const CPU_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

impl MonitorContext {
    pub(super) fn new(newest: watch::Receiver<Arc<ServerState>>, site: &Site) -> MonitorContext {
        let server_state = Arc::clone(&newest.borrow());
        MonitorContext {
            surveyor: Rc::new(Surveyor::new(server_state.bells.clone())),
            requests: Rc::clone(&site.requests),
            base_path: site.base_path.clone(),
            wall: Rc::new(Cell::new(server_state.clock.wall())),
            load: Rc::default(),
            watchers: Rc::default(),
            distant_servers: Rc::default(),
            trends: Rc::default(),
            history: Rc::default(),
            server_state,
            newest,
        }
    }

    /// Returns this context updated to the server's latest state.
    pub fn current(self: &Rc<MonitorContext>) -> Rc<MonitorContext> {
        let newest = Arc::clone(&self.newest.borrow());
        if Arc::ptr_eq(&newest, &self.server_state) {
            return Rc::clone(self);
        }
        Rc::new(MonitorContext {
            server_state: newest,
            ..MonitorContext::clone(self)
        })
    }

    /// Waits until [`MonitorContext::current`] would return a newer context.
    pub async fn outdated(&self) {
        let mut newest = self.newest.clone();
        let is_newer = |state: &Arc<ServerState>| !Arc::ptr_eq(state, &self.server_state);
        let has_stopped = newest.wait_for(is_newer).await.is_err();
        if has_stopped {
            std::future::pending::<()>().await;
        }
    }

    fn wall(&self) -> WallClock {
        let clock = self.server_state.clock;
        if let Some(new) = clock.stepped(self.wall.get(), clock.now()) {
            self.wall.set(new);
        }
        self.wall.get()
    }

    /// The current wall-clock time.
    pub fn now(&self) -> SystemTime {
        self.time_of_day(self.server_state.clock.now())
    }

    pub(super) fn since_epoch(&self) -> Duration {
        self.wall().at(self.server_state.clock.now())
    }

    pub fn unix_seconds(&self) -> u64 {
        self.since_epoch().as_secs()
    }

    /// Whether a user has dismissed the loss of messages that this alert reports.
    pub(super) fn is_dismissed(&self, trouble: &Trouble) -> bool {
        self.trends
            .silences
            .borrow()
            .is_dismissed(trouble, self.unix_seconds())
    }

    /// The routes to other servers. No shard is queried if the server is not clustered.
    pub async fn links(&self) -> Result<Vec<RouteRecord>, Refusal> {
        match self.server_state.route_address {
            Some(_) => self.surveyor.links().await,
            None => Ok(Vec::new()),
        }
    }

    /// All leaf node links, oldest first. No shard is queried if leaf nodes are not configured.
    pub async fn leafs(&self) -> Result<Vec<RouteRecord>, Refusal> {
        if self.server_state.options.leafnodes.is_none() {
            return Ok(Vec::new());
        }
        let scan = self.surveyor.scan().await?;
        let edges = scan.edges(EdgeFilter::all(Family::Leafs)).await?;
        Ok(edges.into_iter().map(|edge| edge.link).collect())
    }

    /// All gateway links. There are few, so this does not wait for other pages' scans.
    pub async fn gateways(&self) -> Result<Vec<RouteRecord>, Refusal> {
        if self.server_state.options.gateway.is_none() {
            return Ok(Vec::new());
        }
        let wanted = EdgeFilter::all(Family::Gateways);
        let edges = self.surveyor.edges(wanted, |_| Ok(())).await?;
        Ok(edges.into_iter().map(|edge| edge.link).collect())
    }

    /// The number of leaf nodes in all accounts.
    pub fn leaf_count(&self) -> u64 {
        let state = &self.server_state;
        // Without a `leafnodes` block there are none, so the accounts are not scanned.
        let accounts = state
            .options
            .leafnodes
            .iter()
            .flat_map(|_| state.accounts.iter());
        accounts
            .map(|(_, account)| u64::from(account.leafnodes()))
            .sum()
    }

    /// Records the number of servers that share the system account but have no route to this one.
    pub fn set_distant_servers(&self, count: usize) {
        self.distant_servers.set(count);
    }

    /// The number of known servers, including this one.
    pub(super) fn active_servers(&self) -> usize {
        1 + self.server_state.mesh.server_ids.len() + self.distant_servers.get()
    }

    /// The meta group's report, if JetStream is clustered. Otherwise no shard is queried.
    pub async fn catalog(&self) -> Result<Option<CatalogReport>, Refusal> {
        if self.server_state.options.is_replicated() {
            Ok(Some(self.surveyor.catalog().await?.unwrap_or_default()))
        } else {
            Ok(None)
        }
    }

    pub fn time_of_day(&self, at: Now) -> SystemTime {
        SystemTime::UNIX_EPOCH + self.wall().at(at)
    }

    /// The process's recent CPU usage, as a percentage of one core. nats-server samples it every
    /// second, whereas the monitor samples it on demand.
    pub fn load_percent(&self) -> f64 {
        let now = self.server_state.clock.now();
        let last = self.load.get();
        let span = now.since(last.at);
        if span >= CPU_SAMPLE_INTERVAL {
            let processor_time = usage::processor_time();
            let used = processor_time.saturating_sub(last.processor_time);
            let percent = used.as_secs_f64() / span.as_secs_f64() * 100.0;
            self.load.set(Load {
                at: now,
                processor_time,
                percent: (percent * 10.0).round() / 10.0,
            });
        }
        self.load.get().percent
    }

    /// The accounts with their IDs. `$SYS` always has an ID, but is listed only if it is the system
    /// account.
    pub fn accounts(&self) -> impl Iterator<Item = (AccountId, &Account)> {
        let options = &self.server_state.options;
        let has_its_own = options.system_account == AccountId::SYSTEM && !options.no_system_account;
        let all = self
            .server_state
            .accounts
            .iter()
            .map(|(id, account)| (id, account.model()));
        all.filter(move |(id, account)| {
            !account.is_former && (has_its_own || *id != AccountId::SYSTEM)
        })
    }

    pub fn account_named(&self, name: &str) -> Option<(AccountId, &Account)> {
        self.accounts().find(|(_, account)| account.name == name)
    }

    /// Whether an account can have streams.
    pub(super) fn has_jetstream(&self, account: &Account) -> bool {
        self.server_state.options.jetstream.is_some() && account.jetstream.is_some()
    }

    pub fn account_name(&self, account: AccountId) -> &str {
        self.server_state.accounts.name(account)
    }

    /// The account's display name: the name in its JWT, if any.
    pub(super) fn account_tag(&self, account: AccountId) -> &str {
        let account = self.server_state.accounts.get(account);
        account.map_or("$G", |account| account.tag())
    }

    /// The name of the system account; empty if there is none.
    pub fn system_account(&self) -> &str {
        let options = &self.server_state.options;
        if options.no_system_account {
            return "";
        }
        self.account_name(options.system_account)
    }

    /// Registers a browser that watches the dashboard. Returns `None` if there are too many.
    pub fn watcher(&self) -> Option<Watcher> {
        let others = self.watchers.get();
        (others < WATCHERS_MAX).then(|| {
            self.watchers.set(others + 1);
            Watcher(Rc::clone(&self.watchers))
        })
    }

    /// The path of the index page.
    pub fn index_path(&self) -> String {
        self.base_path.clone()
    }

    /// The absolute path of a page, including the base path.
    pub fn link(&self, path: &str) -> String {
        match self.base_path.as_str() {
            "/" => path.to_owned(),
            base => format!("{base}{path}"),
        }
    }

    /// The number of requests for each page.
    pub(super) fn requests(&self) -> BTreeMap<&'static str, u64> {
        self.requests.borrow().clone()
    }
}
