//! What the monitoring port serves during and after startup. *Control path.*
//!
//! Until the shards are running, `/healthz` immediately reports that clients cannot connect. Other
//! pages need the shards, so they wait briefly for startup to finish, and are rejected if it takes
//! longer.

use super::context::MonitorContext;
use super::pages::{self, Route};
use super::path::base_path;
use super::query::Query;
use super::reply::{Rejection, Reply, ResponsesInFlight};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use trunkline_configuration::config::MonitorAccess;
use trunkline_os::logger::Logger;

/// How long a request waits for startup to finish. Prometheus gives up after 10 s.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of requests that wait for startup. The other connections stay free for health
/// checks.
const STARTUP_WAITERS_MAX: usize = 64;

/// The number of requests for each page.
pub(super) type RequestCounts = Rc<RefCell<BTreeMap<&'static str, u64>>>;

/// The routes and shared state of the monitoring port.
#[derive(Debug)]
pub(super) struct Site {
    pub(super) base_path: String,
    pub(super) access: MonitorAccess,
    pub(super) routes: Vec<Route>,
    pub(super) in_flight: ResponsesInFlight,
    pub(super) request_counts: RequestCounts,
    logger: Logger,
    /// `None` until the shards run.
    context: watch::Sender<Option<Rc<MonitorContext>>>,
    startup_waiters: Semaphore,
}

impl Site {
    pub(super) fn new(
        configured_base_path: &str,
        access: MonitorAccess,
        extra_routes: &[Route],
        logger: Logger,
    ) -> Site {
        Site {
            base_path: base_path(configured_base_path),
            access,
            routes: [pages::PAGES, extra_routes].concat(),
            in_flight: ResponsesInFlight::default(),
            request_counts: RequestCounts::default(),
            logger,
            context: watch::Sender::new(None),
            startup_waiters: Semaphore::new(STARTUP_WAITERS_MAX),
        }
    }

    /// Makes all pages available, once the shards are running.
    pub(super) fn open(&self, context: Rc<MonitorContext>) {
        let options = &context.server_state.options;
        self.in_flight.set_bytes_max(options.backlogs_max());
        self.context.send_replace(Some(context));
    }

    /// Renders the page at a path returned by [`pages::find`].
    pub(super) async fn page(&self, path: &'static str, query: &Query) -> Result<Reply, Rejection> {
        self.count_request(path);

        let context = self.context.borrow().clone();
        let context = match context {
            Some(context) => context,
            None if path == pages::HEALTH_PATH => {
                return pages::startup_page(&self.logger, query);
            }
            None => self.wait_for_start().await.ok_or_else(|| {
                Rejection::Unavailable("the server is starting; try again".to_owned())
            })?,
        };
        pages::page(&self.routes, path, &context.current(), query).await
    }

    async fn wait_for_start(&self) -> Option<Rc<MonitorContext>> {
        let _permit = self.startup_waiters.try_acquire().ok()?;
        let mut context = self.context.subscribe();
        let started = timeout(STARTUP_TIMEOUT, context.wait_for(Option::is_some)).await;
        started.ok()?.ok()?.clone()
    }

    /// Counts a request for `http_req_stats` in `/varz`.
    fn count_request(&self, path: &'static str) {
        // Skip the dashboard's own requests, which would drown out those of other clients.
        // nats-streaming-server does not count its pages either.
        if path.starts_with("/dashboard/") || path.starts_with("/streaming") {
            return;
        }

        let path = match path {
            "/subscriptionsz" => "/subsz",
            path => path,
        };
        *self.request_counts.borrow_mut().entry(path).or_default() += 1;
    }
}
