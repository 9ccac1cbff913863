//! Queries JetStream about streams and consumers, in order to evaluate users' grants (permissions
//! that refer to streams and consumers). An *inquiry* is one such lookup, and a *finding* is its
//! result.
//!
//! If JetStream does not respond, a client's request gets error 10008 after the `ATTEMPT_TIMEOUTS`,
//! about 4 s. A message without a reply subject waits up to `PUBLISH_LOOKUP_TIMEOUT`, and the
//! client's later messages queue behind it. It is then dropped with a `Permissions Violation`, and
//! the log has the real reason. Over a link whose round trip takes seconds, users therefore need
//! subject permissions instead of grants.
//!
//! Invariant: every inquiry ends with a finding. A request that is lost in an election is retried.

use super::Lookup;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use trunkline_routing::auth::{GrantLookup, GrantLookupResult, LookupPurpose, LookupTarget};
use trunkline_shards::grants::{Listing, has_message, parse_first_stream, parse_lookup_result};

/// Maximum number of concurrent inquiries.
pub(super) const MAX_CONCURRENT_LOOKUPS: usize = 512;
/// The timeout of each attempt. Their sum is below the clients' default timeout.
const ATTEMPT_TIMEOUTS: [Duration; 4] = [
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
];
/// Overall timeout of an inquiry, including its wait for a permit and all pages of a list.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Overall timeout of an inquiry with [`LookupPurpose::Publish`], which keeps retrying until then.
/// It is long enough to ride out an election, or a stalled link or server.
const PUBLISH_LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Appears in the responses of a JetStream that currently has no leader.
const UNAVAILABLE_ERROR_CODE: &[u8] = b"\"err_code\":10008";

impl Lookup {
    pub(super) async fn run_inquiry(&self, inquiry: &GrantLookup) -> GrantLookupResult {
        let time_limit = match inquiry.purpose {
            LookupPurpose::Publish => PUBLISH_LOOKUP_TIMEOUT,
            LookupPurpose::Refresh | LookupPurpose::Request => LOOKUP_TIMEOUT,
        };
        let result = timeout(time_limit, async {
            let _turn = self.jetstream_permits.acquire().await;
            self.find(inquiry).await
        });
        let (Ok(finding) | Err(finding)) =
            result.await.unwrap_or(Err(GrantLookupResult::NoResponse));
        finding
    }

    /// Performs the requests of an inquiry. `Err` is a finding too: it only ends the work early.
    async fn find(&self, inquiry: &GrantLookup) -> Result<GrantLookupResult, GrantLookupResult> {
        let request = match &inquiry.target {
            LookupTarget::Stream(stream) => format!("STREAM.INFO.{stream}"),
            LookupTarget::Consumer(stream, name) => format!("CONSUMER.INFO.{stream}.{name}"),
            LookupTarget::StreamForSubject(subject) => {
                let body = serde_json::json!({"subject": subject}).to_string();
                let names = self
                    .request_jetstream(inquiry, "STREAM.NAMES", body.as_bytes())
                    .await?;
                format!("STREAM.INFO.{}", parse_first_stream(&names)?)
            }
            LookupTarget::StoredSubject(stream, patterns) => {
                let request = format!("STREAM.MSG.GET.{stream}");
                for pattern in patterns {
                    let body = serde_json::json!({"last_by_subj": pattern}).to_string();
                    let response = self.request_jetstream(inquiry, &request, body.as_bytes());
                    if has_message(&response.await?)? {
                        return Ok(GrantLookupResult::StoredSubject(Some(pattern.clone())));
                    }
                }
                return Ok(GrantLookupResult::StoredSubject(None));
            }
            LookupTarget::List(subject, body) => {
                let grants = inquiry.permissions.grants();
                let grants = grants.ok_or(GrantLookupResult::NoResponse)?;
                let mut listing = Listing::new(subject, body, grants)?;
                while let Some((request, body)) = listing.poll_request() {
                    let response = self.request_jetstream(inquiry, &request, &body).await?;
                    listing.handle_response(&response)?;
                }
                return Ok(listing.finish());
            }
        };

        let response = self.request_jetstream(inquiry, &request, b"").await?;
        Ok(parse_lookup_result(&inquiry.target, &response))
    }

    /// Sends a request with retries, and returns the first response to any attempt.
    async fn request_jetstream(
        &self,
        inquiry: &GrantLookup,
        request: &str,
        body: &[u8],
    ) -> Result<Vec<u8>, GrantLookupResult> {
        let subject = format!("{}{request}", inquiry.api_prefix);
        let open_request = || {
            self.jetstream_requesters
                .start(inquiry.account, 1)
                .map_err(|_| GrantLookupResult::NoResponse)
        };
        let mut pending = open_request()?;

        // A lookup for a publish repeats the last timeout until its overall time limit.
        let attempts = match inquiry.purpose {
            LookupPurpose::Publish => usize::MAX,
            LookupPurpose::Refresh | LookupPurpose::Request => ATTEMPT_TIMEOUTS.len(),
        };
        for attempt in 0..attempts {
            let wait = ATTEMPT_TIMEOUTS[attempt.min(ATTEMPT_TIMEOUTS.len() - 1)];
            let sent = pending.send(&subject, Vec::new(), body.to_vec()).await;
            let response = match sent {
                Ok(()) => timeout(wait, pending.response()).await,
                Err(error) => Ok(Err(error)),
            };

            match response {
                // "No responders" even after the regular attempts: no JetStream is reachable, so
                // the published message would not find a stream either.
                Ok(Ok(response)) if response.is_empty() && attempt >= ATTEMPT_TIMEOUTS.len() => {
                    break;
                }
                Ok(Ok(response)) if response.is_empty() || is_unavailable(&response) => {
                    sleep(wait).await
                }
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(_)) if attempt >= ATTEMPT_TIMEOUTS.len() => {
                    sleep(wait).await;
                    pending = open_request()?;
                }
                Ok(Err(_)) => pending = open_request()?,
                Err(_) => {}
            }
        }
        Err(GrantLookupResult::NoResponse)
    }
}

fn is_unavailable(response: &[u8]) -> bool {
    memchr::memmem::find(&response[..response.len().min(256)], UNAVAILABLE_ERROR_CODE).is_some()
}
