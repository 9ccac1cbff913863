//! Operator mode: tracks which accounts are in memory, and which are being fetched.
//!
//! *Control path.* Sans-IO: the supervisor (the main thread) performs the fetches from
//! [`AccountLoader::take_fetches`], and applies each result of [`AccountLoader::take_changes`] to
//! the shards in order. Times are seconds since the Unix epoch.
//!
//! Invariants
//! - An account costs nothing until a client, a stream or an import needs it. After that, it stays
//!   loaded.
//! - An account is loaded together with all accounts that it imports from, transitively, so its
//!   first client sees all imports.
//! - No client enters an account before all shards have that account.
//! - A fetch that started before an update or a deletion does not undo it.
//! - Any unauthenticated client can name an account. Loads and waiters are therefore limited, and
//!   an account that was not found is not fetched again within the same second. A resolver failure
//!   does not count as not found.
//!
//! | file | contents |
//! |---|---|
//! | `loaded` | the accounts in memory, and which of them a new JWT changes |
//! | `account` | builds one account from its JWT |
//! | `reserved_storage` | the total storage reserved by the JWTs of all loaded accounts |

mod account;
mod loaded;
mod reserved_storage;

#[cfg(test)]
#[allow(dead_code, reason = "other tests use the rest")]
#[path = "../../../tests/support/tokens.rs"]
mod minted;
#[cfg(test)]
mod tests;

pub use account::check_mappings;
use loaded::{ChangedAccount, LoadedAccounts};
use nkeys::KeyPairType;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline_base::ids::AccountId;
use trunkline_base::log::{Level, Record};
use trunkline_configuration::claims::is_public_key;
use trunkline_configuration::config::Options;
use trunkline_configuration::model::{Account, TrustedAccount};
use trunkline_routing::auth::account_errors;

/// Maximum numbers of concurrent account loads for clients, and of waiting clients.
const LOADS_MAX: usize = 16_384;
const WAITERS_MAX: usize = 65_536;

/// Seconds between attempts to fetch a required account.
const REQUIRED_RETRY_SECONDS: i64 = 5;

/// Loads and tracks all accounts. `W` identifies a login or request that waits for one.
#[derive(Debug)]
pub struct AccountLoader<W> {
    loaded: LoadedAccounts,
    /// Loads in progress, keyed by the requested account.
    loads: BTreeMap<String, Load<W>>,
    waiter_count: usize,
    /// Fetches in flight, by account key.
    fetching: BTreeMap<String, PendingFetch>,
    queued_fetches: Vec<Fetch>,
    last_ticket: u64,
    /// Fetched JWTs whose loads still wait for other JWTs.
    fetched_tokens: BTreeMap<String, Arc<TrustedAccount>>,
    /// A negative cache for the current second: accounts that were not found, with the reason.
    misses: BTreeMap<String, String>,
    now: i64,
    /// The account that has a placeholder JWT, and when to query the resolver again.
    placeholder: Option<(String, i64)>,
    /// Accounts from [`AccountLoader::require`] that may still be missing, and when to retry them.
    required: BTreeSet<String>,
    required_retry_at: Option<i64>,
    /// Waiters to release with the next changes.
    ready: Vec<(W, LoadResult)>,
    /// Changes that are deferred until all shards have the new accounts from the previous changes.
    deferred: Changes<W>,
    /// Each account's omissions (invalid parts of its JWT that are ignored) that have not been
    /// logged yet.
    unreported_omissions: BTreeMap<String, Vec<String>>,
    log: Vec<Record>,
}

/// Whether an account was loaded, or why not.
pub type LoadResult = Result<(), String>;

/// A request to fetch an account's JWT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// A valid public account nkey, and therefore safe to use in a path or URL.
    pub key: String,
    ticket: u64,
}

/// A set of changes to apply to all shards.
#[derive(Debug)]
pub struct Changes<W> {
    /// New, changed and removed accounts.
    pub accounts: Vec<(AccountId, Account)>,
    /// The accounts whose login rules have changed.
    pub logins: Vec<AccountId>,
    /// Waiters to resume once all shards have applied these changes.
    pub waiters: Vec<(W, LoadResult)>,
}

#[derive(Debug, Default)]
struct PendingFetch {
    /// Distinguishes this fetch from earlier ones for the same account.
    ticket: u64,
    /// The keys of the loads that wait for the result.
    loads: Vec<String>,
}

/// The load of an account, together with the accounts that it imports from.
#[derive(Debug)]
struct Load<W> {
    keys: BTreeSet<String>,
    outstanding_fetches: usize,
    waiters: Vec<W>,
}

impl<W> AccountLoader<W> {
    pub fn new(options: &Options) -> AccountLoader<W> {
        AccountLoader {
            loaded: LoadedAccounts::new(options),
            loads: BTreeMap::new(),
            waiter_count: 0,
            fetching: BTreeMap::new(),
            queued_fetches: Vec::new(),
            last_ticket: 0,
            fetched_tokens: BTreeMap::new(),
            misses: BTreeMap::new(),
            now: 0,
            placeholder: None,
            required: BTreeSet::new(),
            required_retry_at: None,
            ready: Vec::new(),
            deferred: Changes::default(),
            unreported_omissions: BTreeMap::new(),
            log: Vec::new(),
        }
    }

    /// Sets the current time for subsequent calls.
    pub fn set_now(&mut self, now: i64) {
        if self.now != now {
            self.now = now;
            self.misses.clear();
        }
    }

    /// When [`AccountLoader::take_changes`] next has timer-driven work.
    pub fn deadline(&self) -> Option<i64> {
        let retry_at = self.placeholder.as_ref().map(|(_, at)| *at);
        let times = [self.loaded.deadline(), retry_at, self.required_retry_at];
        times.into_iter().flatten().min()
    }

    /// Gives the system account a placeholder JWT. The resolver is queried for the real one every
    /// second.
    pub fn use_placeholder_for(&mut self, key: &str) {
        self.loaded
            .set_token(key, Some(TrustedAccount::placeholder(key)));
        self.placeholder = Some((key.to_owned(), self.now.saturating_add(1)));
    }

    pub fn has_placeholder(&self, key: &str) -> bool {
        self.loaded
            .token(key)
            .is_some_and(|token| token.is_placeholder())
    }

    /// The public nkeys of the accounts in memory.
    pub fn keys(&self) -> Vec<String> {
        self.loaded.keys()
    }

    /// Whether a new JWT for this account would have any effect now.
    pub fn is_in_use(&self, key: &str) -> bool {
        self.loaded.token(key).is_some()
            || self.required.contains(key)
            || self.loaded.has_importers(key)
            || self.loads.values().any(|load| load.keys.contains(key))
    }

    /// Loads an account for a client, or fails the waiter if the limits are reached.
    pub fn request_load(&mut self, key: &str, waiter: W) {
        if self.loads.len() >= LOADS_MAX || self.waiter_count >= WAITERS_MAX {
            let reason = account_errors::TOO_MANY.to_owned();
            return self.ready.push((waiter, Err(reason)));
        }
        self.load(key, Some(waiter));
    }

    /// Loads an account that has replicas on this server, retrying until it succeeds. Its JWT may
    /// reach this server later than its stream.
    pub fn require(&mut self, key: &str) {
        let is_missing = self.loaded.token(key).is_none();
        if is_missing && is_public_key(key, &KeyPairType::Account) {
            self.required.insert(key.to_owned());
            let at = self.now.saturating_add(REQUIRED_RETRY_SECONDS);
            self.required_retry_at.get_or_insert(at);
            self.load(key, None);
        }
    }

    /// Loads an account and any of its exporters that are missing.
    pub fn load(&mut self, key: &str, waiter: Option<W>) {
        let is_new = !self.loads.contains_key(key);
        let load = self.loads.entry(key.to_owned()).or_insert_with(|| Load {
            keys: BTreeSet::new(),
            outstanding_fetches: 0,
            waiters: Vec::new(),
        });
        self.waiter_count += usize::from(waiter.is_some());
        load.waiters.extend(waiter);
        if is_new {
            self.extend_load(key, vec![key.to_owned()]);
        }
    }

    /// Resumes `waiter` once all changes so far are applied on all shards.
    pub fn after_changes(&mut self, waiter: W) {
        self.ready.push((waiter, Ok(())));
    }

    /// Replaces an account's JWT immediately, or adds the account. New exporters are loaded
    /// afterwards.
    pub fn update(&mut self, token: Arc<TrustedAccount>) {
        let key = token.key().to_owned();
        let exporters = exporters(&token);
        if self.loaded.token(&key).is_some() {
            self.loaded.set_token(&key, Some(Arc::clone(&token)));
        }
        self.record_result(&key, Ok(token));
        self.load(&key, None);
        self.extend_load(&key, exporters);
    }

    /// Clears the negative cache entry of an unused account for which the resolver now has a JWT.
    pub fn clear_miss(&mut self, key: &str) {
        self.misses.remove(key);
    }

    pub fn remove(&mut self, key: &str) {
        self.loaded.set_token(key, None);
        self.required.remove(key);
        self.record_result(key, Err("account missing".to_owned()));
    }

    /// Rebuilds all accounts, because the options have changed.
    pub fn rebuild_all(&mut self) {
        for key in self.loaded.keys() {
            self.loaded.mark_for_rebuild(&key);
        }
    }

    pub fn take_fetches(&mut self) -> Vec<Fetch> {
        std::mem::take(&mut self.queued_fetches)
    }

    /// Whether the result of a fetch is still wanted.
    pub fn is_pending(&self, fetch: &Fetch) -> bool {
        self.fetching
            .get(&fetch.key)
            .is_some_and(|pending| pending.ticket == fetch.ticket)
    }

    /// Handles the result of a fetch. The JWT must belong to the requested account.
    pub fn handle_fetch_result(
        &mut self,
        fetch: &Fetch,
        result: Result<Arc<TrustedAccount>, String>,
    ) {
        if self.is_pending(fetch) {
            self.record_result(&fetch.key, result);
        }
    }

    /// Returns the next changes. All shards must have applied the previous ones.
    pub fn take_changes(&mut self, options: &Options) -> Changes<W> {
        // Start the loads whose timers are due.
        self.replace_placeholder();
        if self.required_retry_at.is_some_and(|at| at <= self.now) {
            self.required_retry_at = None;
            for key in std::mem::take(&mut self.required) {
                self.require(&key);
            }
        }
        for key in self.loaded.due_keys(self.now) {
            self.loaded.mark_for_rebuild(&key);
            self.load(&key, None);
        }

        let mut changes = std::mem::take(&mut self.deferred);
        for changed in self.loaded.rebuild(options, self.now) {
            let ChangedAccount {
                id,
                previous,
                account,
            } = changed;
            if account.ignored_settings != previous.ignored_settings {
                self.unreported_omissions
                    .insert(account.name.clone(), account.ignored_settings.clone());
            }
            // Clients may log in to a new account only after all shards have it, so defer its login
            // rules.
            match previous.token {
                Some(_) => changes.logins.push(id),
                None => self.deferred.logins.push(id),
            }
            changes.accounts.push((id, account));
        }
        self.report_omissions();

        if self.deferred.logins.is_empty() {
            changes.waiters.append(&mut self.ready)
        } else {
            self.deferred.waiters.append(&mut self.ready)
        }
        changes
    }

    pub fn take_log(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.log)
    }

    /// Logs the omissions of accounts. This is deferred while an account's exporters are being
    /// fetched, because its imports are only missing until then.
    fn report_omissions(&mut self) {
        self.unreported_omissions.retain(|key, lines| {
            let is_loading = self.loads.contains_key(key);
            if !is_loading {
                self.log
                    .extend(lines.drain(..).map(|line| Record::new(Level::Error, line)));
            }
            is_loading
        });
    }

    fn replace_placeholder(&mut self) {
        let Some((key, mut retry_at)) = self.placeholder.take() else {
            return;
        };
        if !self.has_placeholder(&key) {
            let text = "System account fetched and updated".to_owned();
            return self.log.push(Record::new(Level::Info, text));
        }

        if retry_at <= self.now {
            retry_at = self.now.saturating_add(1);
            self.load(&key, None);
        }
        self.placeholder = Some((key, retry_at));
    }

    /// Records the result for an account, and advances the loads that wait for it.
    fn record_result(&mut self, key: &str, result: Result<Arc<TrustedAccount>, String>) {
        let exporter_keys = result.as_deref().map(exporters).unwrap_or_default();
        self.misses.remove(key);
        self.fetched_tokens.remove(key);

        let miss = match result {
            Ok(token) => {
                let has_expired = token.claims.base.has_expired(self.now);
                self.fetched_tokens.insert(key.to_owned(), token);
                has_expired.then(|| account_errors::EXPIRED.to_owned())
            }
            Err(reason) => Some(reason),
        };
        if let Some(reason) = miss {
            self.misses.insert(key.to_owned(), reason);
        }

        for root_key in self.fetching.remove(key).unwrap_or_default().loads {
            if let Some(load) = self.loads.get_mut(&root_key) {
                load.outstanding_fetches -= 1;
            }
            self.extend_load(&root_key, exporter_keys.clone());
        }
    }

    /// Adds accounts to the load of `root_key`, and finishes the load if no fetch is outstanding.
    fn extend_load(&mut self, root_key: &str, mut keys: Vec<String>) {
        let Some(mut load) = self.loads.remove(root_key) else {
            return;
        };

        while let Some(key) = keys.pop() {
            if !is_public_key(&key, &KeyPairType::Account) || !load.keys.insert(key.clone()) {
                continue;
            }

            let loaded = self.loaded.token(&key);
            let is_known_missing = self
                .misses
                .get(&key)
                .is_some_and(|reason| !is_resolver_failure(reason));
            if let Some(token) = self.fetched_tokens.get(&key) {
                keys.extend(exporters(token));
            } else if loaded.is_some() && key != root_key {
                // An exporter that is already in memory needs no fetch.
            } else if let Some(token) = loaded
                && !token.claims.base.has_expired(self.now)
                && !token.is_placeholder()
            {
                keys.extend(exporters(token));
            } else if !is_known_missing {
                load.outstanding_fetches += 1;
                self.fetch(key, root_key);
            }
        }

        if load.outstanding_fetches == 0 {
            return self.finish_load(root_key, load);
        }
        self.loads.insert(root_key.to_owned(), load);
    }

    fn fetch(&mut self, key: String, root_key: &str) {
        let pending = self.fetching.entry(key.clone()).or_insert_with(|| {
            self.last_ticket += 1;
            let ticket = self.last_ticket;
            self.queued_fetches.push(Fetch { key, ticket });
            PendingFetch {
                ticket,
                loads: Vec::new(),
            }
        });
        pending.loads.push(root_key.to_owned());
    }

    fn finish_load(&mut self, root_key: &str, load: Load<W>) {
        for key in load.keys {
            if let Some(token) = self.fetched_tokens.remove(&key)
                && !self.loaded.set_token(&key, Some(token))
            {
                self.misses
                    .insert(key, "there are too many accounts".to_owned());
            }
        }

        let outcome = self.misses.get(root_key).cloned().map_or(Ok(()), Err);
        self.waiter_count -= load.waiters.len();
        for waiter in load.waiters {
            self.ready.push((waiter, outcome.clone()));
        }
    }
}

/// Whether a URL resolver failed, as opposed to reporting that the account does not exist.
fn is_resolver_failure(reason: &str) -> bool {
    reason.starts_with(account_errors::NOT_FETCHED) && !reason.ends_with("404 Not Found")
}

fn exporters(token: &TrustedAccount) -> Vec<String> {
    token.exporters().into_iter().map(str::to_owned).collect()
}

impl<W> Changes<W> {
    /// Whether the shards have nothing to do.
    pub fn is_empty(&self) -> bool {
        self.accounts.is_empty() && self.logins.is_empty()
    }
}

impl<W> Default for Changes<W> {
    fn default() -> Changes<W> {
        Changes {
            accounts: Vec::new(),
            logins: Vec::new(),
            waiters: Vec::new(),
        }
    }
}
