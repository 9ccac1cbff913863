//! Helpers for retries and bounded concurrency.

use crate::failure::{Failure, Result};
use crate::report::Report;
use futures_util::future::{Either, select};
use futures_util::{StreamExt, stream};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use trunkline_base::cold::SortCold;

/// How long a failing step is retried. A nats-server election takes up to 10 s.
const RETRY_TIMEOUT: Duration = Duration::from_secs(45);
/// Failures that clear up within this time cause no warning.
const WARN_AFTER: Duration = Duration::from_secs(3);

/// Retries a step with exponential backoff until it succeeds, fails permanently, or times out.
pub(crate) async fn retry<T>(step: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    retry_for(RETRY_TIMEOUT, step).await
}

/// Like `retry`, but gives up after `timeout`.
pub(crate) async fn retry_for<T>(
    timeout: Duration,
    mut step: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let mut backoff = Duration::from_millis(5);
    let mut failing_since = None;
    loop {
        match step().await {
            Err(failure)
                if failure.is_transient
                    && failing_since.get_or_insert_with(Instant::now).elapsed() < timeout => {}
            result => return result,
        }
        sleep(backoff).await;
        backoff = (backoff * 2).min(Duration::from_millis(500));
    }
}

/// Like [`retry`], but warns the waiting user of failures. `context` prefixes the warnings.
pub(crate) async fn retry_with_warning<T>(
    report: &Report,
    context: &str,
    mut step: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let started_at = Instant::now();
    let warn = |failure: &Failure| {
        if failure.is_transient && started_at.elapsed() > WARN_AFTER {
            report.warn(failure.clone().context(context));
        }
    };
    retry(async || step().await.inspect_err(warn)).await
}

/// Runs up to `limit` steps concurrently, and returns their results in order. All steps run to
/// completion even if one fails, because a cancelled step could leave a request in flight.
pub(crate) async fn run_concurrently<T>(
    limit: usize,
    steps: impl Iterator<Item = impl Future<Output = T>>,
) -> Vec<T> {
    let numbered = steps.enumerate();
    let numbered = numbered.map(|(number, step)| async move { (number, step.await) });
    let mut results: Vec<_> = (stream::iter(numbered).buffer_unordered(limit))
        .collect()
        .await;
    results.sort_cold_by_key(|(number, _)| *number);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Default limit on concurrent requests to one side. A nats-server cluster drops all requests once
/// 10,000 are queued.
pub(crate) const DEFAULT_CONCURRENCY: usize = 64;

/// Like [`run_concurrently`], but with the default limit. If any step failed, returns the first
/// error.
pub(crate) async fn try_all<T>(
    steps: impl Iterator<Item = impl Future<Output = Result<T>>>,
) -> Result<Vec<T>> {
    run_concurrently(DEFAULT_CONCURRENCY, steps)
        .await
        .into_iter()
        .collect()
}

/// Races two futures. Returns the first result and drops the other future.
pub(crate) async fn race<T>(a: impl Future<Output = T>, b: impl Future<Output = T>) -> T {
    match select(pin!(a), pin!(b)).await {
        Either::Left((result, _)) | Either::Right((result, _)) => result,
    }
}

/// The wall-clock time, in nanoseconds since the Unix epoch.
pub(crate) fn wall_nanos() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(0)
}
