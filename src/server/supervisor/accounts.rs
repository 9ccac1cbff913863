//! Drives the account loader in operator mode, where each account is defined by a token (a JWT).
//! *Control path*, on the main thread.
//!
//! Account changes are distributed like a reload: shard 0 gets the new settings first, then the
//! others. Changes that arrive in the meantime are batched.
//!
//! - While the resolver lacks the system account's JWT, a user signed with that account's own key
//!   can log in and push it.
//! - A reload rereads `resolver_preload` and the files of loaded accounts.
//! - A server with a gateway loads each account that has subscriptions in its cluster.
//! - For `DELETION_GRACE_SECONDS` after a deletion, only a push restores the account. After that, a
//!   server that missed the deletion brings it back, as in nats-server.
//!
//! Invariants
//! - The server accepts only tokens signed by a trusted operator, whereas nats-server stores others
//!   too.
//! - A token is written to its file before it takes effect, and before the request gets its
//!   response.

use super::Broker;
use crate::lookup::token_files;
use crate::lookup::{FetchResult, TokenSource};
use crate::system::{ClaimsChange, ClaimsRequest, ClaimsResponse, ReloadReply};
use nkeys::KeyPairType;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot::Sender;
use trunkline_base::log::{Level, Record};
use trunkline_configuration::claims::{Body, Token, is_public_key};
use trunkline_configuration::config::Options;
use trunkline_configuration::model::Resolver;
use trunkline_os::clock::unix_seconds;
use trunkline_os::logger::Logger;
use trunkline_os::progress;
use trunkline_routing::auth::CheckResult;
use trunkline_runtime::directive::{Directive, WaitingLogin};
use trunkline_shards::account_loader::{AccountLoader, LoadResult, check_mappings};
use trunkline_shards::session::settings::Settings;

/// The account loader with its resolver.
#[derive(Debug)]
pub(super) struct OperatorMode {
    loader: AccountLoader<Waiter>,
    source: Arc<TokenSource>,
    logger: Logger,
    /// The second in which a failed fetch was last logged. Rate-limited, because any client can
    /// cause one.
    warned_at: i64,
    /// The deleted accounts, with the second of their deletion. Another server may not have
    /// received a recent deletion yet, and would otherwise restore the token.
    deleted_at: BTreeMap<String, i64>,
    /// Whether `deleted_at` has changed since the monitor got it.
    has_new_deletions: bool,
}

/// For this long after a deletion, an account's token is accepted only from the operator.
const DELETION_GRACE_SECONDS: i64 = 60;

/// Work that resumes once account changes are in effect on all shards.
#[derive(Debug)]
pub(super) enum Waiter {
    Login(WaitingLogin),
    Request(Sender<ClaimsResponse>, ClaimsResponse),
    Reload(Vec<ReloadReply>),
}

/// Where a new token comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TokenOrigin {
    /// From an operator, who can correct it.
    Push,
    /// From another server, on which it is already in effect. Its revocations must apply here too,
    /// so an invalid mapping is skipped rather than rejected.
    Server,
}

impl Broker<'_> {
    /// Starts the fetches that the account loader requests, and distributes its changes to the
    /// shards.
    pub(super) fn advance_accounts(&mut self) {
        let (Some(mode), Some(lookups)) = (&mut self.operator_mode, &self.lookups) else {
            return;
        };
        if let Some(monitor) = &self.monitor
            && std::mem::take(&mut mode.has_new_deletions)
        {
            monitor.set_deleted_accounts(mode.deleted_at.keys().cloned().collect());
        }

        let settings = &self.running.settings;
        let changes = if self.reloading.is_none() {
            Some(mode.loader().take_changes(&settings.options))
        } else {
            None
        };
        mode.write_log();
        for fetch in mode.loader.take_fetches() {
            lookups.fetch(&mode.source, fetch);
        }

        // Changes stay with the loader while other settings are being distributed.
        let Some(changes) = changes else {
            return;
        };

        if changes.is_empty() {
            return self.release_waiters(changes.waiters);
        }
        match settings.with_accounts(&changes.accounts, &changes.logins) {
            Ok(next) => self.distribute_settings(next, changes.waiters),
            // The waiters get no response, and time out.
            Err(error) => self.log(Level::Error, error.to_string()),
        }
    }

    /// Resumes the waiters whose changes are in effect on all shards.
    pub(super) fn release_waiters(&mut self, waiters: Vec<(Waiter, LoadResult)>) {
        for (waiter, outcome) in waiters {
            match waiter {
                Waiter::Login(WaitingLogin { shard, connection }) => {
                    let directive = Directive::CheckDone(connection, CheckResult::Account(outcome));
                    self.doorbells.send_blocking(shard, directive);
                }
                // The request may have timed out.
                Waiter::Request(reply, response) => drop(reply.send(response)),
                Waiter::Reload(requesters) => self.finish_reload(requesters),
            }
        }
    }

    /// The time until the account loader's next deadline.
    pub(super) fn accounts_due_in(&self) -> Option<Duration> {
        if self.reloading.is_some() {
            return None;
        }
        let at = self.operator_mode.as_ref()?.loader.deadline()?;

        // Cap the wait, because the wall clock may be stepped in the meantime.
        let seconds_left = at.saturating_sub(unix_seconds()).clamp(0, 60);
        Some(Duration::from_secs(seconds_left.unsigned_abs()))
    }
}

/// Runs the account loader's fetches synchronously, and applies the accounts to `settings`.
///
/// # Errors
/// What is wrong with an account.
pub fn load_now<W>(
    loader: &mut AccountLoader<W>,
    source: &TokenSource,
    settings: &mut Settings,
) -> Result<(), String> {
    let mut fetches = loader.take_fetches();
    while let Some(fetch) = fetches.pop() {
        loader.handle_fetch_result(&fetch, source.read(&fetch.key));
        progress::advance();
        fetches.append(&mut loader.take_fetches());
    }

    loop {
        let changes = loader.take_changes(&settings.options);

        if changes.is_empty() {
            return Ok(());
        }
        *settings = settings
            .with_accounts(&changes.accounts, &changes.logins)
            .map_err(|error| error.to_string())?;
    }
}

impl OperatorMode {
    /// Loads the accounts that the server needs at startup: the configured ones, the system
    /// account, and those in `accounts_with_streams`. Returns `None` without operators.
    ///
    /// # Errors
    /// If the resolver cannot be used.
    pub(super) fn start<'a>(
        settings: &mut Settings,
        accounts_with_streams: impl Iterator<Item = &'a str>,
        logger: &Logger,
    ) -> Result<Option<OperatorMode>, String> {
        let Some(trust) = settings.options.trust() else {
            return Ok(None);
        };

        let mut mode = OperatorMode {
            loader: AccountLoader::new(&settings.options),
            source: Arc::new(TokenSource::new(trust)?),
            logger: logger.clone(),
            warned_at: 0,
            deleted_at: BTreeMap::new(),
            has_new_deletions: false,
        };

        mode.source.probe()?;
        mode.preload();

        let system = settings
            .accounts
            .name(settings.accounts.system())
            .to_owned();
        mode.loader().load(&system, None);
        for key in accounts_with_streams {
            if settings.options.is_replicated() {
                mode.loader.require(key)
            } else {
                mode.loader.load(key, None)
            }
        }
        load_now(&mut mode.loader, &mode.source, settings)?;

        if is_public_key(&system, &KeyPairType::Account) && !mode.loader.keys().contains(&system) {
            mode.bootstrap(&system);
            load_now(&mut mode.loader, &mode.source, settings)?;
        }

        mode.write_log();
        Ok(Some(mode))
    }

    /// Handles a system account without a valid token. If it has no token at all, its users may log
    /// in to push one. An unreadable token does not allow that, because that token may have revoked
    /// those users.
    fn bootstrap(&mut self, system: &str) {
        if self.source.is_missing(system) {
            self.loader().use_placeholder_for(system);
            self.log(Level::Warn, "Using bootstrapping system account".to_owned());
        } else if let Err(reason) = self.source.read(system) {
            let text = format!("The system account [{system}] cannot be used: {reason:.1000}");
            self.log(Level::Error, text);
        }
    }

    /// Switches to the resolver of a new configuration, and rereads the tokens.
    pub(super) fn reload(&mut self, source: TokenSource) {
        self.source = Arc::new(source);
        self.preload();

        // A deleted account returns if the new configuration preloads its token.
        for key in Vec::from_iter(self.deleted_at.keys().cloned()) {
            if self.source.trust.resolver == Resolver::Memory && self.source.read(&key).is_ok() {
                self.restore_account(&key);
            }
        }

        for key in self.loader.keys() {
            match self.source.trust.resolver {
                Resolver::Memory if self.source.read(&key).is_err() => {
                    let text = format!("Reloaded: deleting account [removed]: {key:?}");
                    self.log(Level::Info, text);
                    self.remove_account(key);
                }
                Resolver::Memory | Resolver::Url { .. } => {}
                Resolver::Full { .. } | Resolver::Cache { .. } => {
                    if let Ok(token) = self.source.read(&key) {
                        self.loader.update(token);
                    }
                }
            }
        }

        self.loader.rebuild_all();
    }

    /// Returns the account loader, with its clock updated.
    pub(super) fn loader(&mut self) -> &mut AccountLoader<Waiter> {
        self.loader.set_now(unix_seconds());
        &mut self.loader
    }

    fn remove_account(&mut self, key: String) {
        self.loader.remove(&key);
        self.deleted_at.insert(key, unix_seconds());
        self.has_new_deletions = true;
    }

    fn restore_account(&mut self, key: &str) {
        self.has_new_deletions |= self.deleted_at.remove(key).is_some();
    }

    fn is_recently_deleted(&self, key: &str) -> bool {
        let at = self.deleted_at.get(key);
        at.is_some_and(|at| unix_seconds() - at < DELETION_GRACE_SECONDS)
    }

    /// Passes a fetched token to the loader, and stores it if it is new.
    pub(super) fn handle_fetched(&mut self, fetched: FetchResult) {
        let now = unix_seconds();
        let fetch = fetched.fetch;
        let result = if fetched.is_new && self.is_recently_deleted(&fetch.key) {
            Err("account missing".to_owned())
        } else {
            fetched.result
        };

        match &result {
            Ok(token) if self.loader.is_pending(&fetch) => {
                self.restore_account(&fetch.key);
                if fetched.is_new
                    && let Err(reason) = self.source.store(token)
                {
                    self.log_store_error(&fetch.key, &reason);
                }
            }
            // Log at most once per second.
            Err(reason) if !self.loader.has_placeholder(&fetch.key) && self.warned_at != now => {
                self.warned_at = now;
                let text = format!("Account [{}] fetch failed: {reason:.1000}", fetch.key);
                self.log(Level::Warn, text);
            }
            _ => {}
        }

        self.loader().handle_fetch_result(&fetch, result);
    }

    /// Handles a `$SYS` request to update, merge or delete account tokens.
    pub(super) fn handle_claims_request(&mut self, request: ClaimsRequest, options: &Options) {
        let response = match request.change {
            ClaimsChange::Update { account, token } => {
                self.update(account, &token, TokenOrigin::Push)
            }
            ClaimsChange::Merge { account, token } => self.merge(account, &token),
            ClaimsChange::Delete { token } => self.delete(options, &token),
        };

        let level = match response.error {
            Some(_) => Level::Error,
            None => Level::Debug,
        };
        self.log(level, response.log_line());

        // The response is sent once the change is in effect on all shards.
        let key = response.account.clone();
        let is_loading = response.error.is_none() && self.loader.is_in_use(&key);
        let waiter = Waiter::Request(request.reply, response);
        if is_loading {
            self.loader.load(&key, Some(waiter))
        } else {
            self.loader.after_changes(waiter)
        }
    }

    /// Loads and stores the tokens of the configuration.
    fn preload(&mut self) {
        let source = Arc::clone(&self.source);
        for key in source.trust.preloads.keys() {
            match source.preload(key) {
                Ok(Some(token)) => {
                    if let Err(reason) = source.store(&token) {
                        self.log_store_error(key, &reason);
                    }
                    self.loader().update(token);
                }
                Ok(None) => {}
                Err(reason) => self.log(
                    Level::Warn,
                    format!("Account [{key}] has validation issues: {reason}"),
                ),
            }
        }
    }

    fn log_store_error(&self, key: &str, reason: &str) {
        let text = format!("The token of account {key} is not stored: {reason}");
        self.log(Level::Error, text);
    }

    fn log(&self, level: Level, text: String) {
        self.logger.log(Record::new(level, text));
    }

    fn write_log(&mut self) {
        for record in self.loader.take_log() {
            self.logger.log(record);
        }
    }

    /// Validates an account's new token, stores it, and passes it to the loader.
    fn update(
        &mut self,
        requested_account: Option<String>,
        token: &[u8],
        origin: TokenOrigin,
    ) -> ClaimsResponse {
        let source = Arc::clone(&self.source);
        let directory = source.trust.resolver.directory();
        let response = |account: &str, message: &str, error: Option<&str>| ClaimsResponse {
            account: account.to_owned(),
            message: message.to_owned(),
            error: error.map(str::to_owned),
        };
        let (failed_text, invalid_text, skipped_text, done_text) = match source.trust.resolver {
            Resolver::Cache { .. } => (
                "jwt update cache resulted in error",
                "jwt update cache validation failed",
                "jwt update cache skipped",
                "jwt updated cache",
            ),
            _ => (
                "jwt update resulted in error",
                "jwt validation failed",
                "jwt update skipped",
                "jwt updated",
            ),
        };

        // Decode the token. Errors name the requested account only if there is no directory.
        let account_label = match (&requested_account, directory) {
            (Some(account), None) => account,
            _ => "n/a",
        };
        if token.is_empty() && directory.is_none() {
            let reason = "request body is empty";
            return response(account_label, "jwt update error", Some(reason));
        }
        let text = String::from_utf8_lossy(token);
        let claims = match Token::account(&text) {
            Ok(claims) => claims,
            Err(error) => return response(account_label, failed_text, Some(&error.to_string())),
        };

        // Validate its claims.
        let key = claims.base.subject.clone();
        if let Some(requested) = &requested_account
            && *requested != key
        {
            let reason = "subject does not match jwt content";
            return response(requested, failed_text, Some(reason));
        }
        let issues = claims.issues(0);
        if issues.has_errors() {
            if directory.is_none() {
                return response(&key, failed_text, Some("account validation failed"));
            }
            let reason = format!("validation errors: [{issues}]");
            return response(&key, invalid_text, Some(&reason));
        }
        if origin == TokenOrigin::Push
            && let Err(reason) = check_mappings(&claims.claims)
        {
            let message = directory.map_or(failed_text, |_| invalid_text);
            return response(&key, message, Some(&reason));
        }

        // Verify and store the token, unless this server has no use for it.
        let is_in_use = self.loader.is_in_use(&key);
        if !is_in_use && !source.stores_unloaded(&key) {
            return response(&key, skipped_text, None);
        }
        let Ok(token) = source.trust.verify(&key, &text) else {
            return response(&key, failed_text, Some("account validation failed"));
        };
        if let Err(reason) = source.store(&token) {
            return response(&key, failed_text, Some(&reason));
        }

        self.restore_account(&key);
        if is_in_use {
            self.loader().update(token)
        } else {
            self.loader.clear_miss(&key)
        }
        response(&key, done_text, None)
    }

    /// Applies another server's token, if it is newer and its account was not just deleted.
    fn merge(&mut self, account: String, token: &str) -> ClaimsResponse {
        match self.source.trust.verify(&account, token) {
            Ok(verified)
                if self.source.is_newer(&verified) && !self.is_recently_deleted(&account) =>
            {
                self.update(Some(account), token.as_bytes(), TokenOrigin::Server)
            }
            verified => ClaimsResponse {
                message: "jwt of another server skipped".to_owned(),
                error: verified.err(),
                account,
            },
        }
    }

    /// Deletes the accounts that an operator's deletion token lists.
    fn delete(&mut self, options: &Options, token: &[u8]) -> ClaimsResponse {
        let token = Token::decode(&String::from_utf8_lossy(token));
        let subject = token
            .as_ref()
            .map_or("", |token| token.base.subject.as_str())
            .to_owned();
        let deleted = token
            .map_err(|error| error.to_string())
            .and_then(|token| accounts_to_delete(options, &token));
        let accounts = match deleted {
            Ok(accounts) => accounts,
            Err(reason) => {
                return ClaimsResponse {
                    message: format!("delete accounts request by {subject} failed"),
                    error: Some(reason),
                    ..ClaimsResponse::default()
                };
            }
        };

        let source = Arc::clone(&self.source);
        let directory = source.trust.resolver.directory();
        let mut count = 0;
        let mut failures = Vec::new();
        for account in accounts {
            let removed = directory.map(|directory| token_files::remove(directory, &account));
            match removed.unwrap_or(Ok(())) {
                Ok(()) => {
                    self.remove_account(account);
                    count += 1;
                }
                Err(reason) => failures.push(reason),
            }
        }

        let mut response = ClaimsResponse {
            message: format!("deleted {count} accounts"),
            ..ClaimsResponse::default()
        };
        if !failures.is_empty() {
            response.message += &format!(", failed for {}", failures.len());
            response.error = Some(failures.join("\n"));
        }
        response
    }
}

/// Validates an operator's deletion token, and returns the accounts that it lists.
fn accounts_to_delete(options: &Options, token: &Token) -> Result<Vec<String>, String> {
    let rejected = |reason: &str| Err(reason.to_owned());
    let trust = options.trust().ok_or("not trusted")?;
    let may_delete = trust
        .resolver
        .directory()
        .is_some_and(|config| config.deletion.is_some());
    if !may_delete {
        return rejected("delete must be enabled in server config");
    }
    if token.base.subject != token.base.issuer {
        return rejected("not self signed");
    }
    if trust.signer_strictness(&token.base.issuer).is_none() {
        return rejected("not trusted");
    }

    let listed = match &token.body {
        Body::Other(fields) => fields
            .get("accounts")
            .and_then(|accounts| accounts.as_array()),
        _ => None,
    };
    let system = options.accounts.get(options.system_account.index());
    let system = system.map_or("", |account| account.name.as_str());

    let mut accounts = Vec::new();
    for account in listed.ok_or("malformed request")? {
        let key = account.as_str().ok_or("malformed request")?;
        if !is_public_key(key, &KeyPairType::Account) {
            return rejected("malformed request");
        }
        if key == system {
            return rejected("not allowed to delete system account");
        }
        accounts.push(key.to_owned());
    }
    Ok(accounts)
}
