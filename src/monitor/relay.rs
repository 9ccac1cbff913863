//! Renders pages on the monitor's thread, on behalf of the thread that serves the console's port.
//! *Control path.*
//!
//! The port's thread handles HTTP, and forwards each request's path and query here, because only
//! the monitor's thread can read the history and query the shards.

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

/// Maximum number of pages rendered concurrently. Further requests wait on their connections.
const CONCURRENT_PAGES_MAX: usize = 64;

type PageRequest = (Uri, Visitor, oneshot::Sender<Reply>);

/// Decides whether a path and query require a login, on a server that has users.
pub type NeedsLogin = fn(&str, &Query) -> bool;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visitor {
    Anonymous,
    LoggedIn,
}

/// The sending end, held by the thread that serves the port.
#[derive(Debug)]
pub struct RelayedPages(mpsc::Sender<PageRequest>);

/// The receiving end, held by the monitor's thread.
#[derive(Debug)]
pub struct PageRequests {
    requests: mpsc::Receiver<PageRequest>,
    routes: Vec<Route>,
    needs_login: NeedsLogin,
}

/// Creates the channel for a port that serves only `routes`. `/` redirects to the first route.
pub fn channel(routes: Vec<Route>, needs_login: NeedsLogin) -> (RelayedPages, PageRequests) {
    let (sender, requests) = mpsc::channel(1);
    (
        RelayedPages(sender),
        PageRequests {
            requests,
            routes,
            needs_login,
        },
    )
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
            let state = &context.server_state;
            let requires_auth = state.info.auth_required && state.options.no_auth_user.is_none();
            let login_check =
                (requires_auth && visitor == Visitor::Anonymous).then_some(self.needs_login);
            tokio::task::spawn_local(async move {
                let rendered = async { Some(page(&routes, &context, &uri, login_check).await) };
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
    context: &Rc<MonitorContext>,
    uri: &Uri,
    login_check: Option<NeedsLogin>,
) -> Result<Reply, Rejection> {
    let base = context.base_path.as_str();
    let is_root = uri.path().trim_end_matches('/') == base || uri.path() == "/";
    if let Some((first, _)) = routes.first().filter(|_| is_root) {
        return Ok(Reply::redirect(&context.page_path(first)));
    }
    match resolve(uri.path(), base, |path| pages::find(routes, path)) {
        PathMatch::Page(path) => {
            let query = Query::parse(uri.query().unwrap_or_default());
            if login_check.is_some_and(|needs_login| needs_login(path, &query)) {
                let text = Reply::page(TEXT, "Log in to see clients and their subjects.");
                return Ok(Reply {
                    status: StatusCode::UNAUTHORIZED,
                    ..text
                });
            }
            pages::page(routes, path, context, &query).await
        }
        PathMatch::Redirect(_) | PathMatch::NotFound | PathMatch::Invalid => {
            Err(Rejection::NotFound("404 page not found\n"))
        }
    }
}
