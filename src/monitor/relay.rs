//! Pages for a port of another thread: the console's. *Control path.*
//!
//! The other thread speaks HTTP. It sends the path and the arguments of a request here, because
//! the history and the surveys of the shards belong to the monitor's thread.

use super::context::MonitorContext;
use super::pages::{self, Route};
use super::path::{PathMatch, resolve};
use super::query::Query;
use super::reply::{Refusal, Reply};
use futures_lite::future::or;
use hyper::Uri;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc, oneshot};

/// Pages that are made at a time. Further requests wait on their connections.
const MAKING_MAX: usize = 64;

type PageRequest = (Uri, oneshot::Sender<Reply>);

/// The end of the thread that has the port.
#[derive(Debug)]
pub struct RelayedPages(mpsc::Sender<PageRequest>);

/// The end of the monitor's thread.
#[derive(Debug)]
pub struct PageRequests {
    requests: mpsc::Receiver<PageRequest>,
    routes: Vec<Route>,
}

/// Both ends for a port that has only these pages. The first is the one to which `/` leads.
pub fn channel(routes: Vec<Route>) -> (RelayedPages, PageRequests) {
    let (sender, requests) = mpsc::channel(1);
    (RelayedPages(sender), PageRequests { requests, routes })
}

impl RelayedPages {
    /// The page at `uri`, or why there is none.
    pub async fn page(&self, uri: Uri) -> Reply {
        let (sender, reply) = oneshot::channel();
        // A request that is not taken drops its sender.
        let _ = self.0.send((uri, sender)).await;
        let stopped = |_| Refusal::Unavailable("the server is stopping".to_owned()).into();
        reply.await.unwrap_or_else(stopped)
    }
}

impl PageRequests {
    /// Answers requests until the other end is dropped.
    pub(super) async fn serve(mut self, context: Rc<MonitorContext>) {
        let routes: Rc<[Route]> = self.routes.into();
        let places = Arc::new(Semaphore::new(MAKING_MAX));
        while let Ok(place) = Arc::clone(&places).acquire_owned().await
            && let Some((uri, mut asker)) = self.requests.recv().await
        {
            let (routes, context) = (Rc::clone(&routes), context.current());
            tokio::task::spawn_local(async move {
                let made = async { Some(page(&routes, &context, &uri).await) };
                let has_left = async {
                    asker.closed().await;
                    None
                };
                if let Some(page) = or(made, has_left).await {
                    let _ = asker.send(page.unwrap_or_else(Reply::from));
                }
                drop(place);
            });
        }
    }
}

async fn page(routes: &[Route], context: &Rc<MonitorContext>, uri: &Uri) -> Result<Reply, Refusal> {
    let base = context.base_path.as_str();
    let is_root = uri.path().trim_end_matches('/') == base || uri.path() == "/";
    if let Some((first, _)) = routes.first().filter(|_| is_root) {
        return Ok(Reply::elsewhere(&context.link(first)));
    }
    match resolve(uri.path(), base, |path| pages::find(routes, path)) {
        PathMatch::Page(path) => {
            let query = Query::parse(uri.query().unwrap_or_default());
            pages::page(routes, path, context, &query).await
        }
        PathMatch::Redirect(_) | PathMatch::NotFound | PathMatch::Invalid => {
            Err(Refusal::NotFound("404 page not found\n"))
        }
    }
}
