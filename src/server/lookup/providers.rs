//! Fetches the keys of OpenID Connect issuers, and verifies their tokens.
//!
//! Invariants
//! - Known keys stay in use until a fetch returns a set without them, even an empty set.
//! - Each issuer has one fetch task, which has a cooldown after each fetch, whatever tokens arrive.
//!   Only a reload shortens the cooldown.
//! - A fetch that hangs while reading a file counts as failed. Its task starts no other fetch until
//!   the hanging one ends.

use super::key_set::{Invalid, KeySet};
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
use trunkline_protocols::wire::tls::acceptor::World;
use trunkline_routing::auth::{LoginFailure, Refusal, TokenCheck};
use ureq::Agent;

/// Refresh interval. It bounds how long a withdrawn key is still accepted, as long as the issuer
/// responds.
const FETCH_EVERY: Duration = Duration::from_secs(300);
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// Minimum interval between two fetches, however many tokens name unknown keys.
const PAUSE: Duration = Duration::from_secs(5);
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
const DOCUMENT_BYTES_MAX: u64 = 1 << 20;
const NOT_FETCHED: &str = "the keys cannot be fetched";

/// The configured issuers.
pub(super) struct Providers {
    logger: Logger,
    all: RefCell<BTreeMap<Arc<OidcProvider>, Watched>>,
}

struct Watched {
    state: watch::Receiver<State>,
    wanted: Rc<Notify>,
    /// Signalled on a reload, to cut the cooldown short.
    reloaded: Rc<Notify>,
    task: JoinHandle<()>,
}

#[derive(Clone, Default)]
struct State {
    keys: Rc<KeySet>,
    /// Why the last fetch failed, or what is wrong with the keys that it returned.
    fault: Option<String>,
    is_pausing: bool,
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Providers {
    pub(super) fn new(logger: Logger) -> Providers {
        Providers {
            logger,
            all: RefCell::default(),
        }
    }

    /// Replaces the set of issuers. The keys of new ones are fetched eagerly.
    pub(super) fn set(&self, providers: &[Arc<OidcProvider>]) {
        for provider in providers {
            self.watch(provider);
        }
        let mut all = self.all.borrow_mut();
        all.retain(|known, _| providers.contains(known));
        for watched in all.values() {
            watched.reloaded.notify_waiters();
            watched.wanted.notify_one();
        }
    }

    fn watch(&self, provider: &Arc<OidcProvider>) -> (watch::Receiver<State>, Rc<Notify>) {
        let mut all = self.all.borrow_mut();
        // Keep the known keys, so that a reload that changes an issuer's settings does not depend
        // on a fetch.
        let earlier = all
            .iter()
            .find(|(known, _)| known.issuer == provider.issuer);
        let known = State {
            keys: earlier
                .map(|(_, it)| Rc::clone(&it.state.borrow().keys))
                .unwrap_or_default(),
            ..State::default()
        };
        let watched = all.entry(Arc::clone(provider)).or_insert_with(|| {
            let (sender, state) = watch::channel(known);
            let wanted = Rc::new(Notify::new());
            let reloaded = Rc::new(Notify::new());
            let fetching = keep_fetching(
                Arc::clone(provider),
                sender,
                [&wanted, &reloaded].map(Rc::clone),
                self.logger.clone(),
            );
            Watched {
                state,
                wanted,
                reloaded,
                task: spawn_local(fetching),
            }
        });
        (watched.state.clone(), Rc::clone(&watched.wanted))
    }

    /// Verifies a token, refreshing the issuer's keys first if its key is unknown.
    ///
    /// # Errors
    /// Why the token is invalid, for the log.
    pub(super) async fn verify(&self, check: &TokenCheck) -> Result<(), Refusal> {
        let (mut state, wanted) = self.watch(&check.provider);
        let verify = |state: &State| {
            state
                .keys
                .verify(&check.provider, check.token.expose_bytes())
        };
        let mut known = state.borrow_and_update().clone();
        let mut verdict = verify(&known);
        if verdict == Err(Invalid::UnknownKey) {
            wanted.notify_one();
            // During the cooldown, the client is rejected immediately. Its next attempt finds the
            // new keys.
            if !known.is_pausing && state.changed().await.is_ok() {
                known = state.borrow_and_update().clone();
                verdict = verify(&known);
            }
        }
        let refused = |why: &str| Refusal::of_oidc(LoginFailure::InvalidToken, why);
        verdict.map_err(|invalid| match (invalid, known.fault) {
            (Invalid::Other(why), _) => refused(&why),
            (Invalid::UnknownKey, None) => refused("it is not signed by any of its issuer's keys"),
            (Invalid::UnknownKey, Some(fault)) => {
                let why = format!("its key is unknown, and {fault}");
                if fault.starts_with(NOT_FETCHED) {
                    Refusal::of_oidc(LoginFailure::ProviderUnavailable, &why)
                } else {
                    refused(&why)
                }
            }
        })
    }
}

async fn keep_fetching(
    provider: Arc<OidcProvider>,
    state: watch::Sender<State>,
    [wanted, reloaded]: [Rc<Notify>; 2],
    logger: Logger,
) {
    // Discovery takes two requests, and each may read files first.
    let limit = match provider.keys {
        OidcKeys::File(_) => REQUEST_TIME_MAX,
        OidcKeys::Url(_) | OidcKeys::Discovered => 3 * REQUEST_TIME_MAX,
    };
    let mut unfinished = None;
    loop {
        let own = Arc::clone(&provider);
        let start = || spawn_blocking(move || fetch(&own));
        let mut fetching = unfinished.take().unwrap_or_else(start);
        let fetched = match timeout(limit, &mut fetching).await {
            Ok(ended) => ended.unwrap_or_else(|error| Err(error.to_string())),
            Err(_) => {
                unfinished = Some(fetching);
                Err(stalled(&provider))
            }
        };
        // Consume any pending fetch request, because this fetch has satisfied it.
        let _ = timeout(Duration::ZERO, wanted.notified()).await;
        let wait = if fetched.is_ok() {
            FETCH_EVERY
        } else {
            RETRY_AFTER
        };
        state.send_modify(|state| {
            let before = state.fault.take();
            match fetched {
                Ok(keys) => {
                    state.fault = keys.warning.as_ref().map(|it| format!("the key set {it}"));
                    state.keys = Rc::new(keys);
                }
                Err(why) => state.fault = Some(format!("{NOT_FETCHED}: {why}")),
            }
            if state.fault != before {
                let (level, what) = match &state.fault {
                    Some(fault) => (Level::Warn, &**fault),
                    None => (Level::Info, "the keys are fetched again"),
                };
                logger.log(Record::new(
                    level,
                    format!("OIDC issuer {:?}: {what}", provider.issuer),
                ));
            }
            state.is_pausing = true;
        });
        let _ = timeout(PAUSE, reloaded.notified()).await;
        // Return `false` so that watchers are not notified. Logins wait for a change only while a
        // fetch is due, and would mistake this for its result.
        state.send_if_modified(|state| {
            state.is_pausing = false;
            false
        });
        let _ = timeout(wait, wanted.notified()).await;
    }
}

/// Explains why a fetch has not finished. HTTP requests have their own timeout, so it must be a
/// file read.
fn stalled(provider: &OidcProvider) -> String {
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
                KeySet::read(&bytes, provider).map_err(|why| format!("it {why}"))
            });
            return keys.map_err(|why| format!("{}: {why}", path.display()));
        }
        OidcKeys::Url(url) => url.clone(),
        OidcKeys::Discovered => discover(provider)?,
    };
    KeySet::read(&get(provider, &url)?, provider).map_err(|why| format!("{url:?} {why}"))
}

/// Discovers the URL of the issuer's keys.
fn discover(provider: &OidcProvider) -> Result<String, String> {
    let issuer = &provider.issuer;
    let url = format!(
        "{}/.well-known/openid-configuration",
        issuer.trim_end_matches('/')
    );
    let document = serde_json::from_slice::<serde_json::Value>(&get(provider, &url)?);
    let document = document.map_err(|why| format!("{url:?} did not return JSON: {why}"))?;
    // The keys may only come over plain HTTP if the issuer itself uses it.
    let is_safe = |keys: &&str| {
        is_safe_for_keys(keys) && (keys.starts_with("https:") || issuer.starts_with("http:"))
    };
    if document["issuer"] != issuer.as_str() {
        return Err(format!(
            "{url:?} names the issuer {:.200}",
            document["issuer"].to_string()
        ));
    }
    let keys = document["jwks_uri"].as_str().filter(is_safe);
    keys.map(str::to_owned)
        .ok_or_else(|| format!("{url:?} has no jwks_uri with https://"))
}

/// Sends a GET request. The CA and token files are reread each time, because Kubernetes rotates
/// them.
fn get(provider: &OidcProvider, url: &str) -> Result<Vec<u8>, String> {
    let config = Agent::config_builder()
        .timeout_global(Some(REQUEST_TIME_MAX))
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
        let token = String::from_utf8_lossy(&ThisMachine.read(path)?)
            .trim()
            .to_owned();
        request = request.header("Authorization", format!("Bearer {token}"));
    }
    let failed = |why: &dyn std::fmt::Display| format!("{url:?}: {why}");
    let mut response = request.call().map_err(|error| failed(&error))?;
    if response.status() != 200 {
        return Err(failed(&response.status()));
    }
    let body = response.body_mut().with_config().limit(DOCUMENT_BYTES_MAX);
    body.read_to_vec().map_err(|error| failed(&error))
}
