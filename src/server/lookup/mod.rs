//! External lookups for logins and for grants (permissions that refer to streams): account tokens,
//! auth callout responses, OpenID Connect keys, and information about streams.
//!
//! *Control path*, on a dedicated thread that exists only if the configuration needs one of these.
//! Signing and encryption happen here, so they cost the shards nothing.
//!
//! Invariants
//! - Every job produces a result within a time limit.
//! - A slow or faulty resolver or service delays only the logins that need it.
//!
//! | file | contents |
//! |---|---|
//! | `resolver` | tokens from memory, a directory or a URL |
//! | [`token_files`] | account tokens stored in files |
//! | `peers` | tokens from the other servers of a cluster |
//! | `providers`, [`key_set`] | OpenID Connect keys, and token verification |
//! | `inquiries` | JetStream queries for grants |
//! | `requests` | the server's requests to services that its clients provide |

mod inquiries;
pub mod key_set;
mod peers;
mod providers;
mod requests;
mod resolver;
pub mod token_files;

use nkeys::{KeyPair, XKey};
use providers::Providers;
use requests::{Request, Requesters};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{Receiver, UnboundedSender, unbounded_channel};
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::timeout;
use trunkline_base::ids::AccountId;
use trunkline_base::secrets::Secrets;
use trunkline_configuration::claims::authorization::{
    DENIED, Exchange, Grant, SUBJECT, ServerKeys, XKEY_HEADER,
};
use trunkline_configuration::model::{OidcIssuer, OidcProvider, Resolver, TrustedAccount};
use trunkline_net::tasks;
use trunkline_os::clock::unix_seconds;
use trunkline_os::logger::Logger;
use trunkline_protocols::protocol::headers;
use trunkline_routing::auth::{
    CalloutRequest, Check, CheckResult, LoginFailure, Rejection, account_errors,
};
use trunkline_runtime::directive::{Directive, LookupJob};
use trunkline_runtime::doorbell::Doorbells;
use trunkline_shards::account_loader::Fetch;

pub use resolver::TokenSource;

/// Capacity of the thread's queue of pending checks.
pub const MAX_QUEUED_JOBS: usize = 16_384;

/// The parts of the server that the thread uses.
#[derive(Debug)]
pub struct Dependencies {
    pub doorbells: Doorbells,
    pub keys: ServerKeys,
    /// Secrets from which reply subjects are generated: the first for requests to services, the
    /// second for requests to JetStream.
    pub secrets: [Secrets; 2],
    pub logger: Logger,
    pub lookup_jobs: Receiver<LookupJob>,
    pub system_account: AccountId,
}

/// The supervisor's handle to the lookup thread, which exits when this is dropped.
#[derive(Debug)]
pub struct Lookups(UnboundedSender<LookupCommand>);

#[derive(Debug)]
enum LookupCommand {
    Fetch(Arc<TokenSource>, Fetch),
    SetIssuers(Vec<Arc<OidcProvider>>),
}

/// The result of a fetch.
#[derive(Debug)]
pub struct FetchResult {
    pub fetch: Fetch,
    pub result: Result<Arc<TrustedAccount>, String>,
    /// The token came from a service or another server, and is not in the directory yet.
    pub is_new: bool,
}

impl Lookups {
    /// Starts the thread, which calls `on_fetched` after each fetch.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub fn start(
        dependencies: Dependencies,
        on_fetched: impl Fn(FetchResult) + Clone + Send + 'static,
    ) -> io::Result<Lookups> {
        let (sender, mut commands) = unbounded_channel();
        let Dependencies {
            doorbells,
            keys,
            secrets: [secrets, jetstream_secrets],
            logger,
            lookup_jobs,
            system_account,
        } = dependencies;
        tasks::spawn_thread("lookup", async move || {
            let lookup = Rc::new(Lookup {
                requesters: Requesters::new(doorbells.clone(), "$SYS._INBOX", secrets),
                // The permissions of leaf nodes usually let replies under `_INBOX` pass.
                jetstream_requesters: Requesters::new(
                    doorbells.clone(),
                    "_INBOX",
                    jetstream_secrets,
                ),
                doorbells,
                keys,
                providers: Providers::new(logger),
                peer_permits: Semaphore::new(peers::MAX_PEER_REQUESTS),
                jetstream_permits: Semaphore::new(inquiries::MAX_CONCURRENT_LOOKUPS),
                system_account,
            });

            spawn_local(Rc::clone(&lookup).serve(lookup_jobs));
            while let Some(command) = commands.recv().await {
                let lookup = Rc::clone(&lookup);
                let on_fetched = on_fetched.clone();
                match command {
                    LookupCommand::Fetch(source, fetch) => {
                        spawn_local(async move { on_fetched(lookup.fetch(source, fetch).await) });
                    }
                    LookupCommand::SetIssuers(providers) => lookup.providers.set(&providers),
                }
            }
        })?;
        Ok(Lookups(sender))
    }

    /// Starts a fetch. The account loader limits how many run at once.
    pub fn fetch(&self, source: &Arc<TokenSource>, fetch: Fetch) {
        // Sending cannot fail, because the thread lives as long as `self`.
        let _ = self.0.send(LookupCommand::Fetch(Arc::clone(source), fetch));
    }

    /// Sets the issuers whose keys are kept cached.
    pub fn set_issuers(&self, issuers: &[OidcIssuer]) {
        let providers = issuers.iter().map(|issuer| Arc::clone(&issuer.provider));
        let _ = self.0.send(LookupCommand::SetIssuers(providers.collect()));
    }
}

/// State shared by the thread's tasks.
struct Lookup {
    doorbells: Doorbells,
    keys: ServerKeys,
    requesters: Requesters,
    jetstream_requesters: Requesters,
    providers: Providers,
    /// Limits concurrent requests to JetStream.
    jetstream_permits: Semaphore,
    /// Limits concurrent requests to other servers.
    peer_permits: Semaphore,
    system_account: AccountId,
}

impl Lookup {
    async fn serve(self: Rc<Self>, mut jobs: Receiver<LookupJob>) {
        while let Some((login, check)) = jobs.recv().await {
            let lookup = Rc::clone(&self);
            spawn_local(async move {
                let directive = Directive::CheckDone(login.connection, lookup.check(check).await);
                lookup.doorbells.send_async(login.shard, directive).await;
            });
        }
    }

    async fn check(&self, check: Check) -> CheckResult {
        match check {
            Check::Callout(request) => {
                let reason = "Authorization callout response not received in time";
                let timed_out = |_| Err(callout_unavailable(reason));
                let result = timeout(request.timeout, self.run_callout(request)).await;
                CheckResult::Callout(result.unwrap_or_else(timed_out))
            }
            Check::Token(token) => CheckResult::Token(self.providers.verify(&token).await),
            Check::GrantLookup(inquiry) => {
                let finding = self.run_inquiry(&inquiry).await;
                CheckResult::GrantLookup(Box::new((*inquiry, finding)))
            }
            Check::Password(_) | Check::Account(_) => unreachable!("other threads do these"),
        }
    }

    async fn run_callout(&self, request: Box<CalloutRequest>) -> Result<Box<Grant>, Rejection> {
        let CalloutRequest {
            delegation,
            client_info,
            timeout,
            waiter,
        } = *request;
        let mut request = self
            .requesters
            .start(delegation.account, 1)
            .map_err(callout_unavailable)?;
        request.take_turn().await;
        if waiter.strong_count() == 0 {
            return Err(callout_unavailable("The client has disconnected"));
        }

        // Sign the request, and encrypt it if the service has a key.
        let invalid = |reason| Rejection::Token(LoginFailure::CalloutInvalid, reason);
        let service = delegation.xkey.as_deref().map(XKey::from_public_key);
        let exchange = Exchange {
            server: &self.keys,
            service_key: service
                .transpose()
                .map_err(|error| invalid(format!("Invalid xkey of the callout: {error}")))?,
            user_nkey: KeyPair::new_user().public_key(),
        };
        let now = unix_seconds();
        let validity = (now, now.saturating_add_unsigned(timeout.as_secs() + 1));
        let body = exchange
            .build_request(&delegation.issuer, client_info, validity)
            .map_err(invalid)?;
        let mut headers = Vec::new();
        if exchange.service_key.is_some() {
            let public_key = self.keys.encryption.public_key();
            headers = headers::with(b"", XKEY_HEADER, public_key.as_bytes());
        }

        request
            .send(SUBJECT, headers, body)
            .await
            .map_err(callout_unavailable)?;
        let response = request.response().await.map_err(callout_unavailable)?;
        match exchange.parse_response(&response, unix_seconds()) {
            Ok(grant) => Ok(Box::new(grant)),
            Err(reason) if response.is_empty() || reason.starts_with(DENIED) => {
                Err(Rejection::Token(LoginFailure::CalloutDenied, reason))
            }
            Err(reason) => Err(invalid(reason)),
        }
    }

    async fn fetch(&self, source: Arc<TokenSource>, fetch: Fetch) -> FetchResult {
        let reader = Arc::clone(&source);
        let key = fetch.key.clone();
        let result = spawn_blocking(move || reader.read(&key)).await;
        let result = result.unwrap_or_else(|error| Err(error.to_string()));

        // A cache turns to the services if it has no valid token, and a full resolver to the other
        // servers if it has no file.
        let is_valid = result
            .as_ref()
            .is_ok_and(|token| !token.claims.base.has_expired(unix_seconds()));
        let is_absent = result
            .as_ref()
            .is_err_and(|reason| reason == token_files::NOT_FOUND);
        let remote_result = match source.trust.resolver {
            Resolver::Cache { timeout: limit, .. } if !is_valid => {
                timeout(limit, self.fetch_from_services(&source, &fetch.key)).await
            }
            Resolver::Full { .. } if is_absent => {
                let from_peers = self.fetch_from_peers(&source, &fetch.key);
                timeout(Resolver::DEFAULT_TIMEOUT, from_peers).await
            }
            _ => {
                return FetchResult {
                    fetch,
                    result,
                    is_new: false,
                };
            }
        };
        FetchResult {
            fetch,
            result: remote_result.unwrap_or_else(|_| Err(account_errors::TIMED_OUT.to_owned())),
            is_new: true,
        }
    }

    /// Returns the first token that a service in the system account responds with.
    async fn fetch_from_services(
        &self,
        source: &TokenSource,
        key: &str,
    ) -> Result<Arc<TrustedAccount>, String> {
        let mut request = self.request_token(key, 1).await?;
        loop {
            let response = request.response().await?;
            if !response.is_empty() {
                let text = String::from_utf8_lossy(&response);
                return source.trust.verify(key, &text);
            }
        }
    }

    /// Requests a token in the system account. A service that does not have it sends an empty
    /// response.
    async fn request_token(&self, key: &str, expected_responses: usize) -> Result<Request, String> {
        let request = self
            .requesters
            .start(self.system_account, expected_responses)?;
        let subject = format!("$SYS.REQ.ACCOUNT.{key}.CLAIMS.LOOKUP");
        request.send(&subject, Vec::new(), Vec::new()).await?;
        Ok(request)
    }
}

fn callout_unavailable(reason: impl Into<String>) -> Rejection {
    Rejection::Token(LoginFailure::CalloutUnavailable, reason.into())
}
