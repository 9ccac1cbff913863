//! Queries JetStream about streams and consumers, in order to evaluate users' grants (permissions
//! that refer to streams and consumers). An *inquiry* is one such lookup, and a *finding* is its
//! result.
//!
//! Invariant: every inquiry ends with a finding. A request that is lost in an election is retried.

use super::Lookup;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use trunkline_routing::auth::{Finding, Inquiry, Purpose, Topic};
use trunkline_shards::grants::{Listing, finding_in, first_stream_in};

/// Maximum number of concurrent inquiries.
pub(super) const INQUIRIES_MAX: usize = 512;
/// The timeout of each attempt. Their sum is below the clients' default timeout.
const ATTEMPTS: [Duration; 4] = [
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
];
/// Overall timeout of an inquiry, including its wait for a permit and all pages of a list.
const INQUIRY_TIME_MAX: Duration = Duration::from_secs(10);
/// Overall timeout of an inquiry with [`Purpose::Publish`], which keeps retrying until then. It is
/// long enough to ride out an election, or a stalled link or server.
const PUBLISH_TIME_MAX: Duration = Duration::from_secs(30);
/// Appears in the responses of a JetStream that currently has no leader.
const UNAVAILABLE: &[u8] = b"\"err_code\":10008";

impl Lookup {
    pub(super) async fn inquire(&self, inquiry: &Inquiry) -> Finding {
        let time_max = match inquiry.purpose {
            Purpose::Publish => PUBLISH_TIME_MAX,
            Purpose::Renewal | Purpose::Request => INQUIRY_TIME_MAX,
        };
        let found = timeout(time_max, async {
            let _turn = self.inquiries.acquire().await;
            self.find(inquiry).await
        });
        let (Ok(finding) | Err(finding)) = found.await.unwrap_or(Err(Finding::Unknown));
        finding
    }

    /// Performs the requests of an inquiry. `Err` is a finding too: it only ends the work early.
    async fn find(&self, inquiry: &Inquiry) -> Result<Finding, Finding> {
        let grants = inquiry.permissions.grants().ok_or(Finding::Unknown)?;
        let request = match &inquiry.topic {
            Topic::Stream(stream) => format!("STREAM.INFO.{stream}"),
            Topic::Consumer(stream, name) => format!("CONSUMER.INFO.{stream}.{name}"),
            Topic::StreamOf(subject) => {
                let body = serde_json::json!({"subject": subject}).to_string();
                let names = self
                    .ask_jetstream(inquiry, "STREAM.NAMES", body.as_bytes())
                    .await?;
                format!("STREAM.INFO.{}", first_stream_in(&names)?)
            }
            Topic::List(subject, body) => {
                let mut listing = Listing::new(subject, body, grants)?;
                while let Some((request, body)) = listing.poll_request() {
                    listing.handle_answer(&self.ask_jetstream(inquiry, &request, &body).await?)?;
                }
                return Ok(listing.finish());
            }
        };
        let answer = self.ask_jetstream(inquiry, &request, b"").await?;
        Ok(finding_in(&inquiry.topic, &answer))
    }

    /// Sends a request with retries, and returns the first response to any attempt.
    async fn ask_jetstream(
        &self,
        inquiry: &Inquiry,
        request: &str,
        body: &[u8],
    ) -> Result<Vec<u8>, Finding> {
        let subject = format!("{}{request}", inquiry.api);
        let begin = || {
            self.inquirers
                .begin(inquiry.account, 1)
                .map_err(|_| Finding::Unknown)
        };
        let mut open = begin()?;
        let last = ATTEMPTS
            .last()
            .filter(|_| inquiry.purpose == Purpose::Publish);
        // A lookup for a publish repeats the last timeout until its overall time limit.
        let waits = ATTEMPTS.iter().chain(last.into_iter().cycle());
        for (attempt, &wait) in waits.enumerate() {
            let sent = open.send(&subject, Vec::new(), body.to_vec()).await;
            let answer = match sent {
                Ok(()) => timeout(wait, open.response()).await,
                Err(lost) => Ok(Err(lost)),
            };
            match answer {
                // "No responders" even after the regular attempts: no JetStream is reachable, so
                // the published message would not find a stream either.
                Ok(Ok(answer)) if answer.is_empty() && attempt >= ATTEMPTS.len() => break,
                Ok(Ok(answer)) if answer.is_empty() || is_unavailable(&answer) => sleep(wait).await,
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(_)) if attempt >= ATTEMPTS.len() => {
                    sleep(wait).await;
                    open = begin()?;
                }
                Ok(Err(_)) => open = begin()?,
                Err(_) => {}
            }
        }
        Err(Finding::Unknown)
    }
}

fn is_unavailable(answer: &[u8]) -> bool {
    memchr::memmem::find(&answer[..answer.len().min(256)], UNAVAILABLE).is_some()
}
