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
pub(super) fn repeat_until_done(
    server: &Target,
    count: u64,
    request: &dyn Fn(u64) -> (String, String),
    stop: &AtomicBool,
) -> Result<(), Box<dyn Error>> {
    let mut api = Api::open(server)?;
    let mut fresh = 0..count;
    // In-flight requests by number, with their send times.
    let mut waiting: BTreeMap<u64, Instant> = BTreeMap::new();
    // Failed requests, with their retry times.
    let mut refused: VecDeque<(u64, Instant)> = VecDeque::new();
    let mut done = 0;
    let mut moved = Instant::now();
    let mut last_refusal = "none".to_owned();
    while done < count {
        let now = Instant::now();
        waiting.retain(|&number, sent| {
            let is_overdue = now - *sent > RESPONSE_TIMEOUT;
            refused.extend(is_overdue.then_some((number, now)));
            !is_overdue
        });
        while waiting.len() < WINDOW {
            let due = refused.front().is_some_and(|(_, due)| *due <= now);
            let mut again = || due.then(|| refused.pop_front()).flatten();
            let Some(number) = fresh.next().or_else(|| Some(again()?.0)) else {
                break;
            };
            let (subject, body) = request(number);
            api.publish_numbered(subject.as_bytes(), number, None, body.as_bytes());
            waiting.insert(number, now);
        }
        api.turn_numbered(TICK, &mut |number, message| {
            if waiting.remove(&number).is_none() {
                return;
            }
            match refusal(message) {
                None => (done, moved) = (done + 1, Instant::now()),
                Some(reason) => {
                    last_refusal = reason;
                    refused.push_back((number, Instant::now() + RETRY_AFTER));
                }
            }
        })?;
        if moved.elapsed() > SILENCE_MAX || stop.load(Relaxed) {
            let (example, _) = request(0);
            return Err(format!(
                "only {done} of {count} requests such as {example} succeeded. Last error: {last_refusal}"
            )
            .into());
        }
    }
    Ok(())
}

/// Returns the reason if the response reports a failure, or `None` on success.
fn refusal(message: &Message<'_>) -> Option<String> {
    if message.is_no_responders {
        return Some("no responders".to_owned());
    }
    match serde_json::from_slice::<Value>(message.payload) {
        Ok(answer) => Some(answer["error"]["description"].as_str()?.to_owned()),
        Err(_) => Some(String::from_utf8_lossy(message.payload).into_owned()),
    }
}

const WINDOW: usize = 128;
const TICK: Duration = Duration::from_millis(10);
const RETRY_AFTER: Duration = Duration::from_millis(100);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const SILENCE_MAX: Duration = Duration::from_secs(60);
