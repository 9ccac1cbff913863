//! Renders pages on the monitor's thread, on behalf of the thread that serves the console's port.
//! *Control path.*
//!
//! The port's thread handles HTTP, and forwards each request's path and query here, because only
//! the monitor's thread can read the history and query the shards.
//!
//! Invariant: on a server with users, a page is rendered only for its [`Audience`], and a tenant's
//! query names the tenant's account.

use super::context::MonitorContext;
use super::pages::{self, Route};
use super::path::{PathMatch, resolve};
use super::query::Query;
use super::reply::{Rejection, Reply, TEXT};
use futures_lite::future::or;
use hyper::{StatusCode, Uri};
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc, oneshot};
use trunkline_base::ids::AccountId;
use trunkline_configuration::model::Auth;

/// Maximum number of pages rendered concurrently. Further requests wait on their connections.
const CONCURRENT_PAGES_MAX: usize = 64;

type PageRequest = (Uri, Visitor, oneshot::Sender<Reply>);

/// Returns the audience of a path and query.
pub type AudienceOf = fn(&str, &Query) -> Audience;

/// Who may see a page on a server that has users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// The page reveals nothing about the server's accounts.
    Everyone,
    /// The parameter `acc` limits the page to one account, whose users may see it.
    Account,
    /// The page describes all accounts together.
    Operators,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Visitor {
    Anonymous,
    /// Has credentials, which are checked if the page is answered with 401.
    Unverified,
    User {
        account: String,
    },
}

/// The sending end, held by the thread that serves the port.
#[derive(Debug)]
pub struct RelayedPages(mpsc::Sender<PageRequest>);

/// The receiving end, held by the monitor's thread.
#[derive(Debug)]
pub struct PageRequests {
    requests: mpsc::Receiver<PageRequest>,
    routes: Vec<Route>,
    audience_of: AudienceOf,
}

/// Creates the channel for a port that serves only `routes`. `/` redirects to the first route.
pub fn channel(routes: Vec<Route>, audience_of: AudienceOf) -> (RelayedPages, PageRequests) {
    let (sender, requests) = mpsc::channel(1);
    let receiver = PageRequests {
        requests,
        routes,
        audience_of,
    };
    (RelayedPages(sender), receiver)
}

impl RelayedPages {
    /// Requests the page at `uri`. Errors are returned as error responses.
    pub async fn page(&self, uri: Uri, visitor: Visitor) -> Reply {
        let (sender, reply) = oneshot::channel();
        // If the send fails, the reply sender is dropped, which is handled below.
        let _ = self.0.send((uri, visitor, sender)).await;
        let stopped = |_| Rejection::Unavailable("the server is stopping".to_owned()).into();
        reply.await.unwrap_or_else(stopped)
    }
}

impl PageRequests {
    /// Serves requests until the other end is dropped.
    pub(super) async fn serve(mut self, context: Rc<MonitorContext>) {
        let routes: Rc<[Route]> = self.routes.into();
        let semaphore = Arc::new(Semaphore::new(CONCURRENT_PAGES_MAX));
        while let Ok(permit) = Arc::clone(&semaphore).acquire_owned().await
            && let Some((uri, visitor, mut reply_tx)) = self.requests.recv().await
        {
            let routes = Rc::clone(&routes);
            let context = context.current();
            let audience_of = self.audience_of;
            tokio::task::spawn_local(async move {
                let rendered =
                    async { Some(page(&routes, audience_of, &context, &uri, &visitor).await) };
                let cancelled = async {
                    reply_tx.closed().await;
                    None
                };
                if let Some(page) = or(rendered, cancelled).await {
                    let _ = reply_tx.send(page.unwrap_or_else(Reply::from));
                }
                drop(permit);
            });
        }
    }
}

async fn page(
    routes: &[Route],
    audience_of: AudienceOf,
    context: &Rc<MonitorContext>,
    uri: &Uri,
    visitor: &Visitor,
) -> Result<Reply, Rejection> {
    let base = context.base_path.as_str();
    let is_root = uri.path().trim_end_matches('/') == base || uri.path() == "/";
    if is_root && let Some((first, _)) = routes.first() {
        return Ok(Reply::redirect(&context.page_path(first)));
    }
    let PathMatch::Page(path) = resolve(uri.path(), base, |path| pages::find(routes, path)) else {
        return Err(Rejection::NotFound("404 page not found\n"));
    };

    let mut query = Query::parse(uri.query().unwrap_or_default());
    let audience = audience_of(path, &query);
    if let Some(denial) = restrict(context, visitor, audience, &mut query) {
        return Ok(denial);
    }
    pages::page(routes, path, context, &query).await
}

/// Limits `query` to what `visitor` may see. Returns the response if that is nothing. The console
/// recognizes these responses by their first two words.
fn restrict(
    context: &MonitorContext,
    visitor: &Visitor,
    audience: Audience,
    query: &mut Query,
) -> Option<Reply> {
    let deny = |status, text: &'static str| {
        Some(Reply {
            status,
            ..Reply::page(TEXT, text)
        })
    };
    if audience == Audience::Everyone || !has_users(context) {
        return None;
    }

    let account = match visitor {
        Visitor::User { account } => Some(account.as_str()),
        Visitor::Anonymous => guest_account(context),
        Visitor::Unverified => None,
    };
    let Some(account) = account else {
        return deny(StatusCode::UNAUTHORIZED, "Log in to see this.");
    };
    if sees_all_accounts(context, account) {
        return None;
    }

    if audience == Audience::Operators {
        let text = "Log in to the system account to see the servers.";
        return deny(StatusCode::FORBIDDEN, text);
    }
    if !["", account].contains(&query.text("acc")) {
        let text = "Log in to that account, or to the system account, to see this.";
        return deny(StatusCode::FORBIDDEN, text);
    }
    query.set("acc", account);
    None
}

fn has_users(context: &MonitorContext) -> bool {
    let state = &context.server_state;
    state.info.auth_required || state.options.no_auth_user.is_some()
}

/// Whether the users of `account` may see the servers and the other accounts.
pub fn sees_all_accounts(context: &MonitorContext, account: &str) -> bool {
    !has_users(context) || account == context.system_account() || is_sole_tenant(context, account)
}

/// The account of clients without credentials, if the server admits them.
fn guest_account(context: &MonitorContext) -> Option<&str> {
    let options = &context.server_state.options;
    let name = options.no_auth_user.as_deref()?;
    let Auth::Users(users) = &options.auth else {
        return None;
    };
    let guest = users.iter().find(|user| user.has_name(name))?;
    Some(context.account_name(guest.account))
}

/// Whether no other account is in use. The server then has nobody to hide from this account, and no
/// system account user who could see the servers in its place.
fn is_sole_tenant(context: &MonitorContext, account: &str) -> bool {
    let options = &context.server_state.options;
    let has_other_users = match &options.auth {
        Auth::None | Auth::UserPassword { .. } | Auth::Token(_) => false,
        Auth::Users(users) => users
            .iter()
            .any(|user| context.account_name(user.account) != account),
        Auth::Operators(_) => true,
    };
    let has_outside_logins = options.auth_callout.is_some() || !options.oidc.is_empty();
    let has_other_accounts = context.accounts().any(|(id, other)| {
        other.name != account && id != AccountId::GLOBAL && id != options.system_account
    });
    !has_other_users && !has_outside_logins && !has_other_accounts
}
