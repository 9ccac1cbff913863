//! Connects to the first of several addresses that responds. *Control path.*
//!
//! A host that is down may drop packets rather than refuse them. Attempts therefore overlap, as in
//! RFC 8305, so that such a host does not delay the attempts to other hosts, and is reached
//! promptly once it is back.

use super::connection::Broken;
use futures_lite::future::or;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Maximum delay between the starts of two attempts.
const HEAD_START_MAX: Duration = Duration::from_millis(250);
/// All attempts start within this time.
const BEGUN_WITHIN: Duration = Duration::from_secs(1);
/// Interval between fresh attempts. The kernel retransmits a SYN after one second, but may then
/// back off exponentially.
const RENEWED_EVERY: Duration = Duration::from_secs(2);

/// Returns the first attempt that succeeds, with its index, and cancels the others. If all fail,
/// returns the error of the first attempt that reached a server, or else that of the first attempt.
pub(super) async fn first_of<T>(
    attempts: impl ExactSizeIterator<Item = impl Future<Output = Result<T, Broken>>>,
) -> (usize, Result<T, Broken>) {
    let count = u32::try_from(attempts.len()).unwrap_or(u32::MAX);
    assert!(count > 0, "a dial has a place to go");
    let head_start = HEAD_START_MAX.min(BEGUN_WITHIN / count);
    let mut waiting = attempts.map(Box::pin).enumerate();
    let mut running = Vec::new();
    let mut failures = Vec::new();
    loop {
        running.extend(waiting.next());
        if running.is_empty() {
            break;
        }
        let next_end = poll_fn(|context| {
            for (place, (_, attempt)) in running.iter_mut().enumerate() {
                if let Poll::Ready(outcome) = attempt.as_mut().poll(context) {
                    return Poll::Ready((place, outcome));
                }
            }
            Poll::Pending
        });
        if let Ok((place, outcome)) = timeout(head_start, next_end).await {
            let (index, _) = running.remove(place);
            match outcome {
                Ok(connected) => return (index, Ok(connected)),
                Err(broken) => failures.push((index, broken)),
            }
        }
    }
    let rank = |(index, broken): &(usize, Broken)| (broken.is_unreachable(), *index);
    let (index, broken) = failures
        .into_iter()
        .min_by_key(rank)
        .expect("every attempt has failed, and there was at least one");
    (index, Err(broken))
}

/// Awaits an attempt, and periodically starts a fresh one alongside it. The first attempt is kept,
/// because a slow link may need its full time.
pub(super) async fn renewing<F: Future>(attempt: impl Fn() -> F) -> F::Output {
    let fresh = async {
        sleep(RENEWED_EVERY).await;
        loop {
            if let Ok(outcome) = timeout(RENEWED_EVERY, attempt()).await {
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

    type Outcome = Result<(), Broken>;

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
        Some(Err(Broken::Unreachable("connection refused".to_owned())))
    }

    #[test]
    fn a_silent_host_does_not_hold_up_the_next() {
        let hosts = [None, down(), Some(Ok(())), Some(Ok(()))];
        assert_eq!(run(first_of(hosts.into_iter().map(attempt))), (2, Ok(())));
    }

    #[test]
    fn an_answer_says_more_than_a_host_that_is_down() {
        let hosts = [down(), Some(Err(Broken::Unexpected)), down()];
        let outcome = run(first_of(hosts.into_iter().map(attempt)));
        assert_eq!(outcome, (1, Err(Broken::Unexpected)));
    }

    #[test]
    fn an_attempt_without_an_answer_gets_a_fresh_one() {
        let is_back = Cell::new(false);
        let connect = || attempt(is_back.replace(true).then_some(Ok(())));
        assert_eq!(run(renewing(connect)), Ok(()));
    }
}
