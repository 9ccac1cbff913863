//! Sends many requests with bounded concurrency, and retries each until it succeeds. The requests
//! must be idempotent.

use crate::load::Target;
use crate::load::jetstream::Api;
use crate::wire::Message;
use serde_json::Value;
use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Returns once `count` requests have succeeded. `request` returns the subject and the body for a
/// request number.
pub(crate) fn send_with_retries(
    server: &Target,
    count: u64,
    request: &dyn Fn(u64) -> (String, String),
    stop: &AtomicBool,
) -> Result<(), Box<dyn Error>> {
    let mut api = Api::open(server)?;
    let mut unsent = 0..count;
    // In-flight requests by number, with their send times.
    let mut in_flight: BTreeMap<u64, Instant> = BTreeMap::new();
    // Failed requests, with their retry times.
    let mut retry_queue: VecDeque<(u64, Instant)> = VecDeque::new();
    let mut succeeded = 0;
    let mut last_progress = Instant::now();
    let mut last_rejection = "none".to_owned();
    while succeeded < count {
        let now = Instant::now();
        in_flight.retain(|&number, sent| {
            let is_overdue = now - *sent > RESPONSE_TIMEOUT;
            retry_queue.extend(is_overdue.then_some((number, now)));
            !is_overdue
        });
        while in_flight.len() < MAX_IN_FLIGHT {
            let due = retry_queue.front().is_some_and(|(_, due)| *due <= now);
            let mut next_retry = || due.then(|| retry_queue.pop_front()).flatten();
            let Some(number) = unsent.next().or_else(|| Some(next_retry()?.0)) else {
                break;
            };
            let (subject, body) = request(number);
            api.publish_numbered(subject.as_bytes(), number, None, body.as_bytes());
            in_flight.insert(number, now);
        }
        api.poll_numbered(POLL_TIMEOUT, &mut |number, message| {
            if in_flight.remove(&number).is_none() {
                return;
            }
            match rejection(message) {
                None => (succeeded, last_progress) = (succeeded + 1, Instant::now()),
                Some(reason) => {
                    last_rejection = reason;
                    retry_queue.push_back((number, Instant::now() + RETRY_DELAY));
                }
            }
        })?;
        if last_progress.elapsed() > PROGRESS_TIMEOUT || stop.load(Relaxed) {
            let (example, _) = request(0);
            return Err(format!(
                "only {succeeded} of {count} requests such as {example} succeeded. Last error: {last_rejection}"
            )
            .into());
        }
    }
    Ok(())
}

/// Returns the reason if the response reports a failure, or `None` on success.
fn rejection(message: &Message<'_>) -> Option<String> {
    if message.is_no_responders {
        return Some("no responders".to_owned());
    }
    match serde_json::from_slice::<Value>(message.payload) {
        Ok(response) => Some(response["error"]["description"].as_str()?.to_owned()),
        Err(_) => Some(String::from_utf8_lossy(message.payload).into_owned()),
    }
}

const MAX_IN_FLIGHT: usize = 128;
const POLL_TIMEOUT: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
