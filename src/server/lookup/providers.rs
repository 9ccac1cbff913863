//! Fetches the keys of OpenID Connect issuers, and verifies their tokens.
//!
//! Invariants
//! - Known keys stay in use until a fetch returns a set without them, even an empty set.
//! - Each issuer has one fetch task, which has a cooldown after each fetch, whatever tokens arrive.
//!   Only a reload shortens the cooldown.
//! - A fetch that hangs while reading a file counts as failed. Its task starts no other fetch until
//!   the hanging one ends.
//!
//! Keys are fetched at startup, on reload, every `REFRESH_INTERVAL`, and when a token names an
//! unknown key. Such a token is rejected during the cooldown, or if the fetch outlasts
//! `authorization { timeout }`, and works on a later attempt. A failed fetch is logged, and retried
//! after `RETRY_DELAY`, so the server also starts without the issuer. A withdrawn key admits no new
//! clients, but connected clients stay until their tokens expire.

use super::key_set::{InvalidToken, KeySet};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};
use tokio::time::timeout;
use trunkline_base::log::{Level, Record};
use trunkline_configuration::model::{OidcKeys, OidcProvider, ResolverTls, is_safe_for_keys};
use trunkline_net::https;
use trunkline_net::tls_files::ThisMachine;
use trunkline_os::logger::Logger;
use trunkline_protocols::wire::tls::acceptor::TlsEnv;
use trunkline_routing::auth::{LoginFailure, Rejection, TokenCheck};
use ureq::Agent;

/// Refresh interval. It bounds how long a withdrawn key is still accepted, as long as the issuer
/// responds.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// Minimum interval between two fetches, however many tokens name unknown keys.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout of one request, from DNS resolution to the end of the response. A fetch also fails if
/// `keys_file` blocks for this long, or if `ca_file` or `token_file` makes it take three times as
/// long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_DOCUMENT_BYTES: u64 = 1 << 20;
const NOT_FETCHED: &str = "the keys cannot be fetched";

/// The configured issuers.
pub(super) struct Providers {
    logger: Logger,
    issuers: RefCell<BTreeMap<Arc<OidcProvider>, IssuerTask>>,
}

struct IssuerTask {
    state: watch::Receiver<KeyState>,
    fetch_requested: Rc<Notify>,
    /// Signalled on a reload, to cut the cooldown short.
    reloaded: Rc<Notify>,
    task: JoinHandle<()>,
}

#[derive(Clone, Default)]
struct KeyState {
    keys: Rc<KeySet>,
    /// Why the last fetch failed, or what is wrong with the keys that it returned.
    problem: Option<String>,
    is_cooling_down: bool,
}

impl Drop for IssuerTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Providers {
    pub(super) fn new(logger: Logger) -> Providers {
        Providers {
            logger,
            issuers: RefCell::default(),
        }
    }

    /// Replaces the set of issuers. The keys of new ones are fetched eagerly.
    pub(super) fn set(&self, providers: &[Arc<OidcProvider>]) {
        for provider in providers {
            self.ensure_task(provider);
        }

        let mut issuers = self.issuers.borrow_mut();
        issuers.retain(|existing, _| providers.contains(existing));
        for issuer_task in issuers.values() {
            issuer_task.reloaded.notify_waiters();
            issuer_task.fetch_requested.notify_one();
        }
    }

    fn ensure_task(&self, provider: &Arc<OidcProvider>) -> (watch::Receiver<KeyState>, Rc<Notify>) {
        let mut issuers = self.issuers.borrow_mut();
        // Keep the known keys, so that a reload that changes an issuer's settings does not depend
        // on a fetch.
        let previous = issuers
            .iter()
            .find(|(existing, _)| existing.issuer == provider.issuer);
        let existing = KeyState {
            keys: previous.map_or_default(|(_, task)| Rc::clone(&task.state.borrow().keys)),
            ..KeyState::default()
        };

        let issuer_task = issuers.entry(Arc::clone(provider)).or_insert_with(|| {
            let (sender, state) = watch::channel(existing);
            let fetch_requested = Rc::new(Notify::new());
            let reloaded = Rc::new(Notify::new());
            let fetching = fetch_loop(
                Arc::clone(provider),
                sender,
                Rc::clone(&fetch_requested),
                Rc::clone(&reloaded),
                self.logger.clone(),
            );
            IssuerTask {
                state,
                fetch_requested,
                reloaded,
                task: spawn_local(fetching),
            }
        });
        let fetch_requested = Rc::clone(&issuer_task.fetch_requested);
        (issuer_task.state.clone(), fetch_requested)
    }

    /// Verifies a token, refreshing the issuer's keys first if its key is unknown.
    ///
    /// # Errors
    /// Why the token is invalid, for the log.
    pub(super) async fn verify(&self, check: &TokenCheck) -> Result<(), Rejection> {
        let (mut state, fetch_requested) = self.ensure_task(&check.provider);
        let token = check.token.expose_bytes();
        let verify = |state: &KeyState| state.keys.verify(&check.provider, token);

        let mut current = state.borrow_and_update().clone();
        let mut verdict = verify(&current);
        if verdict == Err(InvalidToken::UnknownKey) {
            fetch_requested.notify_one();
            // During the cooldown, the client is rejected immediately. Its next attempt finds the
            // new keys.
            if !current.is_cooling_down && state.changed().await.is_ok() {
                current = state.borrow_and_update().clone();
                verdict = verify(&current);
            }
        }

        let rejected = |reason: &str| Rejection::oidc(LoginFailure::InvalidToken, reason);
        verdict.map_err(|invalid| match (invalid, current.problem) {
            (InvalidToken::Other(reason), _) => rejected(&reason),
            (InvalidToken::UnknownKey, None) => {
                rejected("it is not signed by any of its issuer's keys")
            }
            (InvalidToken::UnknownKey, Some(problem)) => {
                let reason = format!("its key is unknown, and {problem}");
                if problem.starts_with(NOT_FETCHED) {
                    Rejection::oidc(LoginFailure::ProviderUnavailable, &reason)
                } else {
                    rejected(&reason)
                }
            }
        })
    }
}

async fn fetch_loop(
    provider: Arc<OidcProvider>,
    state: watch::Sender<KeyState>,
    fetch_requested: Rc<Notify>,
    reloaded: Rc<Notify>,
    logger: Logger,
) {
    // Discovery takes two requests, and each may read files first.
    let time_limit = match provider.keys {
        OidcKeys::File(_) => REQUEST_TIMEOUT,
        OidcKeys::Url(_) | OidcKeys::Discovered => 3 * REQUEST_TIMEOUT,
    };

    let mut unfinished = None;
    loop {
        let task_provider = Arc::clone(&provider);
        let start = || spawn_blocking(move || fetch(&task_provider));
        let mut fetching = unfinished.take().unwrap_or_else(start);
        let fetched = match timeout(time_limit, &mut fetching).await {
            Ok(joined) => joined.unwrap_or_else(|error| Err(error.to_string())),
            Err(_) => {
                unfinished = Some(fetching);
                Err(stall_reason(&provider))
            }
        };

        // Consume any pending fetch request, because this fetch has satisfied it.
        let _ = timeout(Duration::ZERO, fetch_requested.notified()).await;
        let wait = if fetched.is_ok() {
            REFRESH_INTERVAL
        } else {
            RETRY_DELAY
        };

        state.send_modify(|state| {
            let old_problem = state.problem.take();
            match fetched {
                Ok(keys) => {
                    state.problem = keys
                        .warning
                        .as_ref()
                        .map(|text| format!("the key set {text}"));
                    state.keys = Rc::new(keys);
                }
                Err(reason) => state.problem = Some(format!("{NOT_FETCHED}: {reason}")),
            }

            if state.problem != old_problem {
                let (level, status) = match &state.problem {
                    Some(problem) => (Level::Warn, &**problem),
                    None => (Level::Info, "the keys are fetched again"),
                };
                let text = format!("OIDC issuer {:?}: {status}", provider.issuer);
                logger.log(Record::new(level, text));
            }
            state.is_cooling_down = true;
        });

        let _ = timeout(MIN_FETCH_INTERVAL, reloaded.notified()).await;
        // Return `false` so that watchers are not notified. Logins wait for a change only while a
        // fetch is due, and would mistake this for its result.
        state.send_if_modified(|state| {
            state.is_cooling_down = false;
            false
        });
        let _ = timeout(wait, fetch_requested.notified()).await;
    }
}

/// Explains why a fetch has not finished. HTTP requests have their own timeout, so it must be a
/// file read.
fn stall_reason(provider: &OidcProvider) -> String {
    let files = match &provider.keys {
        OidcKeys::File(path) => vec![path],
        _ => provider
            .ca_file
            .iter()
            .chain(&provider.token_file)
            .collect(),
    };
    let names: Vec<_> = files
        .iter()
        .map(|path| path.display().to_string())
        .collect();
    if names.is_empty() {
        "reading the system's CA files timed out".to_owned()
    } else {
        format!("{} is not responding", names.join(" or "))
    }
}

/// Fetches an issuer's keys. May block.
fn fetch(provider: &OidcProvider) -> Result<KeySet, String> {
    let url = match &provider.keys {
        OidcKeys::File(path) => {
            let keys = ThisMachine.read(path).and_then(|bytes| {
                KeySet::parse(&bytes, provider).map_err(|reason| format!("it {reason}"))
            });
            return keys.map_err(|reason| format!("{}: {reason}", path.display()));
        }
        OidcKeys::Url(url) => url.clone(),
        OidcKeys::Discovered => discover(provider)?,
    };
    KeySet::parse(&get(provider, &url)?, provider).map_err(|reason| format!("{url:?} {reason}"))
}

/// Discovers the URL of the issuer's keys.
fn discover(provider: &OidcProvider) -> Result<String, String> {
    let issuer = &provider.issuer;
    let base = issuer.trim_end_matches('/');
    let url = format!("{base}/.well-known/openid-configuration");
    let document = serde_json::from_slice::<serde_json::Value>(&get(provider, &url)?);
    let document = document.map_err(|reason| format!("{url:?} did not return JSON: {reason}"))?;
    if document["issuer"] != issuer.as_str() {
        let named = document["issuer"].to_string();
        return Err(format!("{url:?} names the issuer {named:.200}"));
    }

    // The keys may only come over plain HTTP if the issuer itself uses it.
    if let Some(keys_url) = document["jwks_uri"].as_str()
        && is_safe_for_keys(keys_url)
        && (keys_url.starts_with("https:") || issuer.starts_with("http:"))
    {
        return Ok(keys_url.to_owned());
    }
    Err(format!("{url:?} has no jwks_uri with https://"))
}

/// Sends a GET request. The CA and token files are reread each time, because Kubernetes rotates
/// them.
fn get(provider: &OidcProvider, url: &str) -> Result<Vec<u8>, String> {
    let config = Agent::config_builder()
        .timeout_global(Some(REQUEST_TIMEOUT))
        .max_redirects(0)
        .http_status_as_error(false)
        .proxy(None)
        .build();
    let tls = ResolverTls {
        ca_file: provider.ca_file.clone(),
        ..ResolverTls::default()
    };
    let agent = if url.starts_with("https:") {
        https::agent(config, &tls, |path| ThisMachine.read(path))?
    } else {
        config.new_agent()
    };

    let mut request = agent.get(url);
    if let Some(path) = &provider.token_file {
        let token = String::from_utf8_lossy(&ThisMachine.read(path)?).into_owned();
        request = request.header("Authorization", format!("Bearer {}", token.trim()));
    }

    let to_error = |reason: &dyn std::fmt::Display| format!("{url:?}: {reason}");
    let mut response = request.call().map_err(|error| to_error(&error))?;
    if response.status() != 200 {
        return Err(to_error(&response.status()));
    }
    let body = response.body_mut().with_config().limit(MAX_DOCUMENT_BYTES);
    body.read_to_vec().map_err(|error| to_error(&error))
}
