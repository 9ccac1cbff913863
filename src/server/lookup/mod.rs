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
    CalloutRequest, Check, CheckResult, LoginFailure, Refusal, account_errors,
};
use trunkline_runtime::directive::{Directive, LookupJob};
use trunkline_runtime::doorbell::Doorbells;
use trunkline_shards::account_loader::Fetch;

pub use resolver::TokenSource;

/// Capacity of the thread's queue of pending checks.
pub const JOBS_QUEUED_MAX: usize = 16_384;

/// The parts of the server that the thread uses.
#[derive(Debug)]
pub struct Dependencies {
    pub bells: Doorbells,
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
    Trust(Vec<Arc<OidcProvider>>),
}

/// The result of a fetch.
#[derive(Debug)]
pub struct Fetched {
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
        done: impl Fn(Fetched) + Clone + Send + 'static,
    ) -> io::Result<Lookups> {
        let (sender, mut orders) = unbounded_channel();
        let Dependencies {
            bells,
            keys,
            secrets: [secrets, of_inquiries],
            logger,
            lookup_jobs,
            system_account,
        } = dependencies;
        tasks::spawn_thread("lookup", async move || {
            let lookup = Rc::new(Lookup {
                requesters: Requesters::new(bells.clone(), "$SYS._INBOX", secrets),
                // The permissions of leaf nodes usually let replies under `_INBOX` pass.
                inquirers: Requesters::new(bells.clone(), "_INBOX", of_inquiries),
                bells,
                keys,
                providers: Providers::new(logger),
                questions: Semaphore::new(peers::QUESTIONS_MAX),
                inquiries: Semaphore::new(inquiries::INQUIRIES_MAX),
                system_account,
            });
            spawn_local(Rc::clone(&lookup).serve(lookup_jobs));
            while let Some(order) = orders.recv().await {
                let lookup = Rc::clone(&lookup);
                let done = done.clone();
                match order {
                    LookupCommand::Fetch(source, fetch) => {
                        spawn_local(async move { done(lookup.fetch(source, fetch).await) });
                    }
                    LookupCommand::Trust(providers) => lookup.providers.set(&providers),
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
    pub fn trust(&self, issuers: &[OidcIssuer]) {
        let providers = issuers.iter().map(|issuer| Arc::clone(&issuer.provider));
        let _ = self.0.send(LookupCommand::Trust(providers.collect()));
    }
}

/// State shared by the thread's tasks.
struct Lookup {
    bells: Doorbells,
    keys: ServerKeys,
    requesters: Requesters,
    inquirers: Requesters,
    providers: Providers,
    /// Limits concurrent requests to JetStream.
    inquiries: Semaphore,
    /// Limits concurrent requests to other servers.
    questions: Semaphore,
    system_account: AccountId,
}

impl Lookup {
    async fn serve(self: Rc<Self>, mut jobs: Receiver<LookupJob>) {
        while let Some((login, check)) = jobs.recv().await {
            let lookup = Rc::clone(&self);
            spawn_local(async move {
                let directive = Directive::Checked(login.connection, lookup.check(check).await);
                lookup.bells.send_async(login.shard, directive).await;
            });
        }
    }

    async fn check(&self, check: Check) -> CheckResult {
        match check {
            Check::Callout(request) => {
                let late = |_| {
                    Err(unanswered(
                        "Authorization callout response not received in time",
                    ))
                };
                let result = timeout(request.timeout, self.call_out(request)).await;
                CheckResult::Callout(result.unwrap_or_else(late))
            }
            Check::Token(token) => CheckResult::Token(self.providers.verify(&token).await),
            Check::Inquiry(inquiry) => {
                let finding = self.inquire(&inquiry).await;
                CheckResult::Inquiry(Box::new((*inquiry, finding)))
            }
            Check::Password(_) | Check::Account(_) => unreachable!("other threads do these"),
        }
    }

    async fn call_out(&self, request: Box<CalloutRequest>) -> Result<Box<Grant>, Refusal> {
        let CalloutRequest {
            delegation,
            about,
            timeout,
            claimant,
        } = *request;
        let mut request = self
            .requesters
            .begin(delegation.account, 1)
            .map_err(unanswered)?;
        request.take_turn().await;
        if claimant.strong_count() == 0 {
            return Err(unanswered("The client has disconnected"));
        }
        let invalid = |why| Refusal::Token(LoginFailure::CalloutInvalid, why);
        let service = delegation
            .xkey
            .as_deref()
            .map(XKey::from_public_key)
            .transpose();
        let exchange = Exchange {
            server: &self.keys,
            service: service
                .map_err(|error| invalid(format!("Invalid xkey of the callout: {error}")))?,
            user: KeyPair::new_user().public_key(),
        };
        let now = unix_seconds();
        let valid = (now, now.saturating_add_unsigned(timeout.as_secs() + 1));
        let body = exchange
            .request(&delegation.issuer, about, valid)
            .map_err(invalid)?;
        let headers = match exchange.service {
            Some(_) => headers::with(
                b"",
                XKEY_HEADER,
                self.keys.encryption.public_key().as_bytes(),
            ),
            None => Vec::new(),
        };
        request
            .send(SUBJECT, headers, body)
            .await
            .map_err(unanswered)?;
        let response = request.response().await.map_err(unanswered)?;
        match exchange.grant(&response, unix_seconds()) {
            Ok(grant) => Ok(Box::new(grant)),
            Err(why) if response.is_empty() || why.starts_with(DENIED) => {
                Err(Refusal::Token(LoginFailure::CalloutDenied, why))
            }
            Err(why) => Err(invalid(why)),
        }
    }

    async fn fetch(&self, source: Arc<TokenSource>, fetch: Fetch) -> Fetched {
        let reader = Arc::clone(&source);
        let key = fetch.key.clone();
        let result = spawn_blocking(move || reader.read(&key)).await;
        let result = result.unwrap_or_else(|error| Err(error.to_string()));
        let holds = result
            .as_ref()
            .is_ok_and(|token| !token.claims.base.has_expired(unix_seconds()));
        let is_absent = result
            .as_ref()
            .is_err_and(|why| why == token_files::NOT_FOUND);
        let asked = match source.trust.resolver {
            Resolver::Cache {
                timeout: within, ..
            } if !holds => timeout(within, self.ask_services(&source, &fetch.key)).await,
            Resolver::Full { .. } if is_absent => {
                timeout(Resolver::TIMEOUT, self.ask_peers(&source, &fetch.key)).await
            }
            _ => {
                return Fetched {
                    fetch,
                    result,
                    is_new: false,
                };
            }
        };
        Fetched {
            fetch,
            result: asked.unwrap_or_else(|_| Err(account_errors::TIMED_OUT.to_owned())),
            is_new: true,
        }
    }

    /// Returns the first token that a service in the system account responds with.
    async fn ask_services(
        &self,
        source: &TokenSource,
        key: &str,
    ) -> Result<Arc<TrustedAccount>, String> {
        let mut request = self.request_token(key, 1).await?;
        loop {
            let response = request.response().await?;
            if !response.is_empty() {
                return source
                    .trust
                    .verify(key, &String::from_utf8_lossy(&response));
            }
        }
    }

    /// Requests a token in the system account. A service that does not have it sends an empty
    /// response.
    async fn request_token(&self, key: &str, responses: usize) -> Result<Request, String> {
        let request = self.requesters.begin(self.system_account, responses)?;
        let subject = format!("$SYS.REQ.ACCOUNT.{key}.CLAIMS.LOOKUP");
        request.send(&subject, Vec::new(), Vec::new()).await?;
        Ok(request)
    }
}

fn unanswered(why: impl Into<String>) -> Refusal {
    Refusal::Token(LoginFailure::CalloutUnavailable, why.into())
}
