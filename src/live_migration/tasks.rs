//! Repeats a step, and runs steps side by side.

use crate::failure::{Failure, Result};
use crate::report::Report;
use futures_util::future::{Either, select};
use futures_util::{StreamExt, stream};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use trunkline_base::cold::SortCold;

/// A step is given up when it has failed for so long. An election of nats-server takes up to 10 s.
const PATIENCE: Duration = Duration::from_secs(45);
/// Failures that pass sooner are not worth a warning.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Repeats a step until it succeeds, or fails for a reason that lasts.
pub(crate) async fn persist<T>(step: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    persist_for(PATIENCE, step).await
}

/// The same with another patience.
pub(crate) async fn persist_for<T>(
    patience: Duration,
    mut step: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let mut pause = Duration::from_millis(5);
    let mut failing_since = None;
    loop {
        match step().await {
            Err(failure)
                if failure.is_passing
                    && failing_since.get_or_insert_with(Instant::now).elapsed() < patience => {}
            result => return result,
        }
        sleep(pause).await;
        pause = (pause * 2).min(Duration::from_millis(500));
    }
}

/// [`persist`] for a step that the user waits for. `state` begins its warnings.
pub(crate) async fn persist_aloud<T>(
    report: &Report,
    state: &str,
    mut step: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let began = Instant::now();
    let warn = |failure: &Failure| {
        if failure.is_passing && began.elapsed() > SILENCE_MAX {
            report.warn(failure.clone().at(state));
        }
    };
    persist(async || step().await.inspect_err(warn)).await
}

/// Runs up to `width` of the steps at a time. All of them end, also if one fails, because a step
/// that is dropped may still have a request on its way. The results are in the order of the steps.
pub(crate) async fn side_by_side<T>(
    width: usize,
    steps: impl Iterator<Item = impl Future<Output = T>>,
) -> Vec<T> {
    let numbered = steps.enumerate();
    let numbered = numbered.map(|(number, step)| async move { (number, step.await) });
    let mut results: Vec<_> = (stream::iter(numbered).buffer_unordered(width))
        .collect()
        .await;
    results.sort_cold_by_key(|(number, _)| *number);
    results.into_iter().map(|(_, result)| result).collect()
}

/// So many requests to one side are open at a time. A cluster of nats-servers drops all requests
/// when 10,000 wait.
pub(crate) const WIDTH: usize = 64;

/// [`side_by_side`] for steps that are all needed.
pub(crate) async fn all<T>(
    steps: impl Iterator<Item = impl Future<Output = Result<T>>>,
) -> Result<Vec<T>> {
    side_by_side(WIDTH, steps).await.into_iter().collect()
}

/// The result of the step that ends first. The other one is dropped.
pub(crate) async fn first<T>(one: impl Future<Output = T>, other: impl Future<Output = T>) -> T {
    match select(pin!(one), pin!(other)).await {
        Either::Left((result, _)) | Either::Right((result, _)) => result,
    }
}

/// The time of day, in nanoseconds since the Unix epoch.
pub(crate) fn wall_nanos() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(0)
}
