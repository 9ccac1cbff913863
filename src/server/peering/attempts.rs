//! Connects to the first of several addresses that responds. *Control path.*
//!
//! A host that is down may drop packets rather than refuse them. Attempts therefore overlap, as in
//! RFC 8305, so that such a host does not delay the attempts to other hosts, and is reached
//! promptly once it is back.

use super::connection::HandshakeError;
use futures_lite::future::or;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Maximum delay between the starts of two attempts.
const MAX_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// All attempts start within this time.
const START_WINDOW: Duration = Duration::from_secs(1);
/// Interval between fresh attempts. The kernel retransmits a SYN after one second, but may then
/// back off exponentially.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the first attempt that succeeds, with its index, and cancels the others. If all fail,
/// returns the error of the first attempt that reached a server, or else that of the first attempt.
pub(super) async fn race<T>(
    attempts: impl ExactSizeIterator<Item = impl Future<Output = Result<T, HandshakeError>>>,
) -> (usize, Result<T, HandshakeError>) {
    let count = u32::try_from(attempts.len()).unwrap_or(u32::MAX);
    assert!(count > 0, "a dial has a place to go");
    let attempt_delay = MAX_ATTEMPT_DELAY.min(START_WINDOW / count);

    let mut unstarted = attempts.map(Box::pin).enumerate();
    let mut running = Vec::new();
    let mut failures = Vec::new();
    loop {
        running.extend(unstarted.next());
        if running.is_empty() {
            break;
        }

        // Start the next attempt as soon as one fails, or else after `attempt_delay`.
        let next_result = poll_fn(|context| {
            for (position, (_, attempt)) in running.iter_mut().enumerate() {
                if let Poll::Ready(outcome) = attempt.as_mut().poll(context) {
                    return Poll::Ready((position, outcome));
                }
            }
            Poll::Pending
        });
        if let Ok((position, outcome)) = timeout(attempt_delay, next_result).await {
            let (index, _) = running.remove(position);
            match outcome {
                Ok(connected) => return (index, Ok(connected)),
                Err(error) => failures.push((index, error)),
            }
        }
    }

    let (index, error) = failures
        .into_iter()
        .min_by_key(|(index, error)| (error.is_unreachable(), *index))
        .expect("every attempt has failed, and there was at least one");
    (index, Err(error))
}

/// Awaits an attempt, and periodically starts a fresh one alongside it. The first attempt is kept,
/// because a slow link may need its full time.
pub(super) async fn with_fresh_attempts<F: Future>(attempt: impl Fn() -> F) -> F::Output {
    let fresh = async {
        sleep(RETRY_INTERVAL).await;
        loop {
            if let Ok(outcome) = timeout(RETRY_INTERVAL, attempt()).await {
                return outcome;
            }
        }
    };
    or(attempt(), fresh).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::future::pending;

    type Outcome = Result<(), HandshakeError>;

    fn run<T>(task: impl Future<Output = T>) -> T {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder
            .enable_time()
            .build()
            .expect("a runtime")
            .block_on(task)
    }

    /// An attempt with the given outcome. `None` never completes.
    async fn attempt(outcome: Option<Outcome>) -> Outcome {
        match outcome {
            Some(outcome) => outcome,
            None => pending().await,
        }
    }

    fn down() -> Option<Outcome> {
        Some(Err(HandshakeError::Unreachable(
            "connection refused".to_owned(),
        )))
    }

    #[test]
    fn a_silent_host_does_not_hold_up_the_next() {
        let hosts = [None, down(), Some(Ok(())), Some(Ok(()))];
        assert_eq!(run(race(hosts.into_iter().map(attempt))), (2, Ok(())));
    }

    #[test]
    fn an_answer_says_more_than_a_host_that_is_down() {
        let hosts = [down(), Some(Err(HandshakeError::Unexpected)), down()];
        let outcome = run(race(hosts.into_iter().map(attempt)));
        assert_eq!(outcome, (1, Err(HandshakeError::Unexpected)));
    }

    #[test]
    fn an_attempt_without_an_answer_gets_a_fresh_one() {
        let is_back = Cell::new(false);
        let connect = || attempt(is_back.replace(true).then_some(Ok(())));
        assert_eq!(run(with_fresh_attempts(connect)), Ok(()));
    }
}
