//! The context through which pages query the server. *Control path.*

use super::alerts::AlertState;
use super::alerts::rules::Alert;
use super::events::History;
use super::reply::Rejection;
use super::server_state::ServerState;
use super::site::{RequestCounts, Site};
use super::surveyor::{Collector, Overview};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use trunkline_base::clock::{MonoTime, WallClock};
use trunkline_base::ids::AccountId;
use trunkline_configuration::model::Account;
use trunkline_jetstream::cluster::report::CatalogReport;
use trunkline_os::machine::usage;
use trunkline_routing::links::LinkFamily;
use trunkline_shards::session::route::RouteRecord;
use trunkline_shards::shard::stats::{EdgeFilter, StatsQuery};

/// Everything that a page needs to query the server. A page that is being rendered during a reload
/// keeps the state that it started with.
#[derive(Clone, Debug)]
pub struct MonitorContext {
    pub server_state: Arc<ServerState>,
    state_rx: watch::Receiver<Arc<ServerState>>,
    pub collector: Rc<Collector>,
    requests: RequestCounts,
    pub(super) base_path: String,
    /// The wall clock offset. It changes only when the clock is stepped, so that a given instant is
    /// always shown as the same date.
    wall: Rc<Cell<WallClock>>,
    cpu_sample: Rc<Cell<CpuSample>>,
    core_sample: Rc<Cell<CoreSample>>,
    watcher_count: Rc<Cell<usize>>,
    indirect_servers: Rc<Cell<usize>>,
    pub alert_state: Rc<AlertState>,
    pub history: Rc<History>,
}

/// The process's CPU usage, as last sampled for a page.
#[derive(Clone, Copy, Debug, Default)]
struct CpuSample {
    at: MonoTime,
    cpu_time: Duration,
    percent: f64,
}

/// The number of cores that the process may use, as last read for a page.
#[derive(Clone, Copy, Debug, Default)]
struct CoreSample {
    expires_at: MonoTime,
    count: usize,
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
/// How long the number of cores is reused. It rarely changes, and reading it opens several cgroup
/// files, which costs as much as the rest of `/varz`.
const CORE_SAMPLE_TTL: Duration = Duration::from_secs(60);

impl MonitorContext {
    pub(super) fn new(state_rx: watch::Receiver<Arc<ServerState>>, site: &Site) -> MonitorContext {
        let server_state = Arc::clone(&state_rx.borrow());
        MonitorContext {
            collector: Rc::new(Collector::new(
                server_state.doorbells.clone(),
                server_state.clock,
            )),
            requests: Rc::clone(&site.request_counts),
            base_path: site.base_path.clone(),
            wall: Rc::new(Cell::new(server_state.clock.wall())),
            cpu_sample: Rc::default(),
            core_sample: Rc::default(),
            watcher_count: Rc::default(),
            indirect_servers: Rc::default(),
            alert_state: Rc::default(),
            history: Rc::default(),
            server_state,
            state_rx,
        }
    }

    /// Returns this context updated to the server's latest state.
    pub fn current(self: &Rc<MonitorContext>) -> Rc<MonitorContext> {
        let latest = Arc::clone(&self.state_rx.borrow());
        if Arc::ptr_eq(&latest, &self.server_state) {
            return Rc::clone(self);
        }
        Rc::new(MonitorContext {
            server_state: latest,
            ..MonitorContext::clone(self)
        })
    }

    /// Waits until [`MonitorContext::current`] would return a newer context.
    pub async fn wait_for_change(&self) {
        let mut state_rx = self.state_rx.clone();
        let is_newer = |state: &Arc<ServerState>| !Arc::ptr_eq(state, &self.server_state);
        let has_stopped = state_rx.wait_for(is_newer).await.is_err();
        if has_stopped {
            std::future::pending::<()>().await;
        }
    }

    fn wall(&self) -> WallClock {
        let clock = self.server_state.clock;
        if let Some(stepped) = clock.detect_step(self.wall.get(), clock.now()) {
            self.wall.set(stepped);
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
    pub(super) fn is_dismissed(&self, alert: &Alert) -> bool {
        let silences = self.alert_state.silences.borrow();
        silences.is_dismissed(alert, self.unix_seconds())
    }

    /// The routes to other servers. No shard is queried if the server is not clustered.
    pub async fn links(&self) -> Result<Vec<RouteRecord>, Rejection> {
        match self.server_state.route_address {
            Some(_) => self.collector.links().await,
            None => Ok(Vec::new()),
        }
    }

    /// All leaf node links, oldest first. No shard is queried if leaf nodes are not configured.
    pub async fn leafs(&self) -> Result<Vec<RouteRecord>, Rejection> {
        if self.server_state.options.leafnodes.is_none() {
            return Ok(Vec::new());
        }

        let scan = self.collector.scan().await?;
        let edges = scan.edges(EdgeFilter::all(LinkFamily::Leafs)).await?;
        Ok(edges.into_iter().map(|edge| edge.link).collect())
    }

    /// All gateway links. There are few, so this does not wait for other pages' scans.
    pub async fn gateways(&self) -> Result<Vec<RouteRecord>, Rejection> {
        if self.server_state.options.gateway.is_none() {
            return Ok(Vec::new());
        }

        let filter = EdgeFilter::all(LinkFamily::Gateways);
        let edges = self.collector.edges(filter, |_| Ok(())).await?;
        Ok(edges.into_iter().map(|edge| edge.link).collect())
    }

    /// The number of leaf nodes in all accounts.
    pub fn leaf_count(&self) -> u64 {
        let state = &self.server_state;
        if state.options.leafnodes.is_none() {
            return 0;
        }

        let accounts = state.accounts.iter();
        accounts
            .map(|(_, account)| u64::from(account.leafnodes()))
            .sum()
    }

    /// Records the number of servers that share the system account but have no route to this one.
    pub fn set_indirect_servers(&self, count: usize) {
        self.indirect_servers.set(count);
    }

    /// The number of known servers, including this one.
    pub(super) fn active_servers(&self) -> usize {
        1 + self.server_state.mesh.server_ids.len() + self.indirect_servers.get()
    }

    /// The meta group's report, if JetStream is clustered. Otherwise no shard is queried.
    pub async fn meta_report(&self) -> Result<Option<CatalogReport>, Rejection> {
        if !self.server_state.options.is_replicated() {
            return Ok(None);
        }
        let report = self.collector.meta_report().await?;
        Ok(Some(report.unwrap_or_default()))
    }

    /// The shards' counters. With JetStream, also the stream totals, the meta group's report as in
    /// [`MonitorContext::meta_report`], and the responses to `stream_queries`.
    pub(crate) async fn overview(
        &self,
        stream_queries: Vec<StatsQuery>,
    ) -> Result<Overview, Rejection> {
        let options = &self.server_state.options;
        if options.jetstream.is_none() {
            return Ok(Overview {
                counts: self.collector.counts_for_totals().await?,
                ..Overview::default()
            });
        }

        let mut queries = vec![StatsQuery::Counts];
        if options.is_replicated() {
            queries.push(StatsQuery::MetaGroup);
        }
        queries.extend(stream_queries);

        let mut overview = self.collector.overview(queries).await?;
        if options.is_replicated() {
            overview.meta.get_or_insert_default();
        }
        Ok(overview)
    }

    pub fn time_of_day(&self, at: MonoTime) -> SystemTime {
        SystemTime::UNIX_EPOCH + self.wall().at(at)
    }

    /// The process's recent CPU usage, as a percentage of one core. nats-server samples it every
    /// second, whereas the monitor samples it on demand.
    pub fn cpu_percent(&self) -> f64 {
        let now = self.server_state.clock.now();
        let last = self.cpu_sample.get();
        let elapsed = now.since(last.at);
        if elapsed >= CPU_SAMPLE_INTERVAL {
            let cpu_time = usage::cpu_time();
            let cpu_used = cpu_time.saturating_sub(last.cpu_time);
            let percent = cpu_used.as_secs_f64() / elapsed.as_secs_f64() * 100.0;
            self.cpu_sample.set(CpuSample {
                at: now,
                cpu_time,
                percent: (percent * 10.0).round() / 10.0,
            });
        }
        self.cpu_sample.get().percent
    }

    /// The number of cores that the process may use, within its CPU quota.
    pub(crate) fn cores(&self) -> usize {
        let now = self.server_state.clock.now();
        if now >= self.core_sample.get().expires_at {
            self.core_sample.set(CoreSample {
                expires_at: now.after(CORE_SAMPLE_TTL),
                count: std::thread::available_parallelism().map_or(1, usize::from),
            });
        }
        self.core_sample.get().count
    }

    /// The accounts with their IDs. `$SYS` always has an ID, but is listed only if it is the system
    /// account.
    pub fn accounts(&self) -> impl Iterator<Item = (AccountId, &Account)> {
        let options = &self.server_state.options;
        let uses_default_system =
            options.system_account == AccountId::SYSTEM && !options.no_system_account;

        let all = self.server_state.accounts.iter();
        all.map(|(id, account)| (id, account.model()))
            .filter(move |(id, account)| {
                !account.is_removed && (uses_default_system || *id != AccountId::SYSTEM)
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
        account.map_or("$G", |account| account.display_name())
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
    pub fn add_watcher(&self) -> Option<Watcher> {
        let count = self.watcher_count.get();
        if count >= WATCHERS_MAX {
            return None;
        }
        self.watcher_count.set(count + 1);
        Some(Watcher(Rc::clone(&self.watcher_count)))
    }

    /// The path of the index page.
    pub fn index_path(&self) -> String {
        self.base_path.clone()
    }

    /// The absolute path of a page, including the base path.
    pub fn page_path(&self, path: &str) -> String {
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
