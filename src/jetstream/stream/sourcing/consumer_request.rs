//! How a feed creates its consumer on the origin. A feed copies messages from one origin, the
//! upstream stream of a mirror or source. *Control path.*
//!
//! Subjects, names and settings match nats-server's, because permissions and exports refer to them.
//! An older origin rejects the required API level, and the request is then retried with a lower
//! level.
//!
//! A failed request is retried after 125 ms, doubling up to 8 s. A late response to an earlier
//! attempt is still accepted.

use super::Sourcing;
use super::consistent_origin::{SERVES_GETS_HEADER, is_mirror_rejection};
use super::feed::{Attempt, Feed, FeedPhase, PendingRequest, ReadState};
use super::history::CopyMark;
use crate::consumer::config::{AckPolicy, ConsumerConfig, DeliverPolicy};
use crate::errors::{self, ApiError};
use crate::json::{self, Nanos, Time};
use crate::owners::OWNER_KEY;
use crate::stream::admission::Backlog;
use crate::stream::consumers::CONSUMER_NAME_BYTES_MAX;
use crate::stream::core::Core;
use crate::stream::effects::FeedId;
use crate::stream::headers::header_value;
use crate::stream::{OutboundMessage, Publication, StreamEffect, StreamSubscription};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::secrets::Secrets;
use trunkline_base::subject::{Pattern, has_white_space, is_pedantic_publish};
use trunkline_log::{CLIENT_SEQUENCE_MAX, Sequence};
use trunkline_protocols::events::server_hash;

/// The header from which a source learns that its origin was deleted and recreated.
pub(in crate::stream) const IDENTITY_HEADER: &str = "Nats-Stream-Identity";
/// The prefix of the name of a source's consumer.
pub(in crate::stream) const SOURCE_PREFIX: &str = "JS_SRC_";

/// The API levels that introduced [`IDENTITY_HEADER`] and the `sourcing` setting.
const IDENTITY_API_LEVEL: u32 = 5;
const SOURCING_API_LEVEL: u32 = 4;
/// The timeout of the first request. It doubles with each retry, up to the maximum.
const MIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(16);
/// The number of attempts to remember, which covers about ten minutes.
const MAX_TRACKED_ATTEMPTS: usize = 32;
/// While a silent consumer may just be slow, this many unanswered attempts are not reported as an
/// error.
const QUIET_ATTEMPTS: u32 = 2;
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// The length of the random parts of subjects and names.
const RANDOM_LENGTH: usize = 8;
/// Maximum length of a filter that is included in a request's subject.
const FILTER_BYTES_MAX: usize = 2048;
const INVALID_RESPONSE: &str = "invalid consumer create response";

#[derive(Serialize)]
struct CreateRequest<'a> {
    stream_name: &'a str,
    config: &'a ConsumerConfig,
}

/// The fields of a consumer's info that a feed needs.
#[derive(Default, Deserialize)]
#[serde(default)]
struct CreateResponse {
    error: Option<ApiError>,
    name: String,
    config: Option<ResponseConfig>,
    delivered: Delivered,
    num_pending: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ResponseConfig {
    deliver_subject: String,
    ack_policy: AckPolicy,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Delivered {
    stream_seq: Sequence,
}

/// Returns the identity of a stream that was created at this time.
pub(in crate::stream) fn identity_of(created: Time) -> String {
    server_hash(&created.to_string())
}

impl Feed {
    /// Returns the name of the feed's consumer, which is stable across restarts.
    fn consumer_name(&self, stream: &Core, account: &str) -> String {
        let names = [&*stream.config.name, account, &*stream.server.domain];
        let hash = server_hash(names.join(" ").trim_end());
        match (self.is_mirror, self.shares_origin_name) {
            (true, _) => format!("JS_MIRROR_{hash}"),
            (false, false) => format!("{SOURCE_PREFIX}{}", server_hash(&hash)),
            (false, true) => {
                let hash = server_hash(&format!("{hash} {}", self.key()));
                format!("{SOURCE_PREFIX}{hash}")
            }
        }
    }

    /// Returns the prefix of the feed's deliver subjects.
    fn deliver_prefix(&self) -> String {
        let prefix = match &self.source.external {
            Some(external) if !external.deliver.is_empty() => &*external.deliver,
            _ => "$JS",
        };
        format!("{prefix}.{}.", if self.is_mirror { 'M' } else { 'S' })
    }

    /// Returns the last origin sequence that the stream has stored or skipped.
    #[inline]
    pub(super) fn position_in(&self, stream: &Core) -> Sequence {
        if self.is_mirror {
            stream.log.next_sequence() - 1
        } else {
            self.position
        }
    }

    /// Records that the origin currently has no more messages.
    fn mark_end_reached(&mut self, stream: &mut Core) {
        self.has_reached_end = true;
        stream.mark_mirror_complete();
        if self.is_mirror && self.position_in(stream) == 0 {
            stream.ledger.expect_first();
        }
    }

    /// Counts the sequences after `position` and up to `skipped_to` as skipped in the ledger.
    /// Returns whether they count as lost. They do only if `was_following` is set: the feed was
    /// already copying the origin when they disappeared.
    #[cold]
    pub(super) fn count_skipped(
        &self,
        stream: &mut Core,
        position: Sequence,
        skipped_to: Sequence,
        was_following: bool,
    ) -> bool {
        let source = &self.source;
        let count = skipped_to.saturating_sub(position.max(source.opt_start_seq.saturating_sub(1)));
        let has_contacted_origin =
            self.has_reached_end || self.is_mirror && stream.ledger.expects_first();
        let has_started = position > 0
            || has_contacted_origin && self.start_time.is_none() && source.opt_start_time.is_none();
        if !has_started || count == 0 {
            return false;
        }

        // With a per-subject limit, as in a key-value bucket, a gap is no loss: the origin has
        // merely overwritten those values.
        let is_loss = was_following && stream.config.max_msgs_per_subject <= 0;
        stream
            .ledger
            .record_skipped(count, is_loss, stream.time.wall);
        is_loss
    }

    fn consumer_config(&self, stream: &mut Core, account: &str, level: u32) -> ConsumerConfig {
        let latency_secs = self.response_latency.as_secs().cast_signed();
        let mut config = ConsumerConfig {
            name: self.consumer_name(stream, account),
            deliver_subject: self.deliver_prefix() + &random_token(&mut stream.random),
            ack_wait: Nanos::from_secs(22 * 60 * 60),
            max_deliver: 1,
            idle_heartbeat: Nanos::from_secs(1),
            flow_control: true,
            direct: true,
            sourcing: level >= SOURCING_API_LEVEL,
            // The consumer must survive until the response has arrived and the feed has subscribed.
            inactive_threshold: Nanos::from_secs(10 + 2 * latency_secs),
            ..ConsumerConfig::default()
        };
        if !config.sourcing {
            config.name += &format!("_{}", random_token(&mut stream.random));
        }

        // The origin recognizes a mirror by these keys, in `may_feed_a_mirror`.
        let kind = if self.is_mirror { "mirror" } else { "src" };
        for (label, value) in [
            ("stream", &*stream.config.name),
            ("acc", account),
            ("domain", &*stream.server.domain),
        ] {
            if !value.is_empty() {
                let key = format!("_nats.{kind}.{label}");
                config.metadata.insert(key, value.to_owned());
            }
        }
        // Pass on the stream's owner, so that the origin checks that user's permissions.
        if let Some(owner) = stream.config.metadata.get(OWNER_KEY) {
            config.metadata.insert(OWNER_KEY.to_owned(), owner.clone());
        }

        let source = &self.source;
        let position = self.position_in(stream);
        if position > 0 || source.opt_start_seq > 0 && self.start_time.is_none() {
            config.deliver_policy = DeliverPolicy::ByStartSequence;
            config.opt_start_seq = source.opt_start_seq.max(position.saturating_add(1));
        } else if let Some(start) = self.start_time.map(Into::into).or(source.opt_start_time) {
            config.deliver_policy = DeliverPolicy::ByStartTime;
            config.opt_start_time = Some(start);
        }

        match &source.subject_transforms[..] {
            [] => config.filter_subject.clone_from(&source.filter_subject),
            [transform] => config.filter_subject.clone_from(&transform.source),
            rules => {
                config.filter_subjects = rules.iter().map(|rule| rule.source.clone()).collect()
            }
        }
        config
    }

    /// Returns the headers of a request for a consumer that requires the API `level`.
    fn request_headers(&self, stream: &Core, level: u32) -> String {
        if level < SOURCING_API_LEVEL {
            return String::new();
        }

        let mut block = format!("NATS/1.0\r\nNats-Required-Api-Level: {level}\r\n");
        if level == IDENTITY_API_LEVEL {
            block += &format!("{IDENTITY_HEADER}: {}\r\n", self.identity);
        }
        block.extend(self.last_copied_in(stream).map(CopyMark::header_line));
        if self.is_mirror && stream.config.mirror_direct && !self.gets_were_rejected {
            block += &format!("{SERVES_GETS_HEADER}: true\r\n");
        }
        block + "\r\n"
    }

    /// Builds a request to the origin's API, without headers or a body.
    pub(super) fn api_request(&self, path: &str, reply: String) -> OutboundMessage {
        OutboundMessage {
            to: self.source.api_subject(path).into_bytes(),
            reply,
            is_for_origin: true,
            ..OutboundMessage::default()
        }
    }
}

/// Returns the API path for creating a consumer. It ends with the consumer's name and filter,
/// because an export may allow only this form of the subject. An invalid filter is left out, and
/// the origin rejects it in the body.
fn create_path(origin: &str, config: &ConsumerConfig) -> String {
    let filter = &config.filter_subject;
    let is_pattern =
        Pattern::new(filter.as_bytes()).is_some() && !has_white_space(filter.as_bytes());
    if is_pattern && filter.len() <= FILTER_BYTES_MAX {
        format!("CONSUMER.CREATE.{origin}.{}.{filter}", config.name)
    } else {
        format!("CONSUMER.CREATE.{origin}")
    }
}

impl Sourcing {
    /// Sends or repeats the request for a consumer. Without `level`, a new request uses the highest
    /// API level for its kind of feed.
    pub(super) fn request_consumer(&mut self, stream: &mut Core, id: FeedId, level: Option<u32>) {
        let feed = self.feeds.get_mut(&id).expect("the feed exists");
        let level = match (level, &feed.request) {
            (Some(level), _) => level,
            (None, Some(pending)) => pending.level,
            (None, None) if feed.is_mirror => SOURCING_API_LEVEL,
            (None, None) => IDENTITY_API_LEVEL,
        };

        // A consumer that the configuration names already exists, and is only reset.
        let origin = &feed.source.name;
        let mut deliver_subject = String::new();
        let mut payload = Vec::new();
        let path = if let Some(consumer) = &feed.source.consumer {
            format!("CONSUMER.RESET.{origin}.{}", consumer.name)
        } else {
            let account = self.account.as_deref().unwrap_or_default();
            let config = &feed.consumer_config(stream, account, level);
            deliver_subject.clone_from(&config.deliver_subject);
            payload = json::write(&CreateRequest {
                stream_name: origin,
                config,
            });
            create_path(origin, config)
        };

        // Record the attempt. All attempts of a request share its reply subject.
        let now = stream.time.now;
        let pending = feed.request.get_or_insert_with(|| {
            Box::new(PendingRequest {
                level,
                reply: new_inbox(stream),
                attempts: Vec::new(),
            })
        });
        pending.level = level;
        if pending.attempts.len() == MAX_TRACKED_ATTEMPTS {
            pending.attempts.remove(0);
        }
        pending.attempts.push(Attempt {
            deliver_subject,
            sent_at: now,
        });
        let reply = pending.reply.clone();

        let request = OutboundMessage {
            headers: feed.request_headers(stream, level),
            payload,
            ..feed.api_request(&path, reply)
        };
        let timeout = (MIN_REQUEST_TIMEOUT * (1 << feed.failures.min(4))).min(MAX_REQUEST_TIMEOUT);
        feed.phase = FeedPhase::Requesting;
        self.send_request(id, request);
        self.set_timer(id, now.after(timeout));
    }

    /// Subscribes to a request's reply subject, and sends the request.
    pub(super) fn send_request(&mut self, id: FeedId, request: OutboundMessage) {
        let reply = request.reply.clone();
        self.subscribe(StreamSubscription::FeedResponses(id), Some(reply));
        self.effects.push_back(StreamEffect::Send(request));
    }

    /// Handles a request timeout. The request stays open, and is retried after a delay.
    pub(super) fn handle_response_timeout(&mut self, stream: &mut Core, id: FeedId) {
        let feed = self.feed(id);
        if feed.reading.is_none() || feed.failures >= QUIET_ATTEMPTS {
            let error = feed.setup_error("the origin does not answer");
            self.report_error(id, error);
        }
        self.schedule_request(stream, id);
        self.update_direct_gets(stream);
    }

    pub(super) fn end_request(&mut self, id: FeedId) {
        if self.feed(id).request.take().is_some() {
            self.subscribe(StreamSubscription::FeedResponses(id), None);
        }
    }

    pub(super) fn handle_response(
        &mut self,
        stream: &mut Core,
        id: FeedId,
        message: &Publication<'_>,
    ) {
        let Some(feed) = self.feeds.get_mut(&id) else {
            return;
        };
        let Some(request) = &feed.request else {
            return self.handle_probe_response(stream, id);
        };

        // An oversized or malformed response counts as an empty one.
        let mut response = CreateResponse::default();
        if message.payload.len() <= MAX_RESPONSE_BYTES {
            let steps = message.payload.len() * cost::JSON_BYTE;
            stream.log.meter.count(steps);
            response = serde_json::from_slice(message.payload).unwrap_or_default();
        }
        if let Some(error) = response.error {
            let level = request.level;
            return self.handle_rejection(stream, id, level, error);
        }
        let Some(config) = response.config else {
            let error = if message.headers.starts_with(b"NATS/1.0 503") {
                feed.setup_error("no responders")
            } else {
                feed.setup_error(INVALID_RESPONSE)
            };
            return self.fail(stream, id, error);
        };

        // Find the attempt that this response answers.
        let now = stream.time.now;
        let is_durable = config.ack_policy == AckPolicy::FlowControl;
        let mut attempts = request.attempts.iter();
        let attempt = attempts.find(|attempt| attempt.deliver_subject == config.deliver_subject);
        feed.response_latency =
            attempt.map_or(Duration::ZERO, |attempt| now.since(attempt.sent_at));
        if is_durable && !attempts.as_slice().is_empty() {
            // A later attempt gives this consumer another deliver subject, and its response will
            // follow.
            let wait = feed.response_latency + MAX_REQUEST_TIMEOUT;
            feed.phase = FeedPhase::Requesting;
            return self.set_timer(id, now.after(wait));
        }
        if self.rewind_to_reuse(stream, id, message.headers) {
            return self.retry(stream, id);
        }

        // Validate the rest of the response before the feed's position depends on it.
        let feed = &self.feeds[&id];
        let subject = match feed.subject_for(config) {
            Ok(subject) => subject,
            Err(error) => return self.fail(stream, id, error),
        };
        let identity = header_value(message.headers, IDENTITY_HEADER).unwrap_or_default();
        let is_valid_identity = identity.len() <= 64 && identity.iter().all(u8::is_ascii_graphic);
        if !is_valid_identity || response.delivered.stream_seq >= CLIENT_SEQUENCE_MAX {
            return self.fail(stream, id, feed.setup_error(INVALID_RESPONSE));
        }

        self.position_feed(stream, id, response.delivered.stream_seq, identity);
        self.record_reuse(stream, id, message.headers);
        if response.num_pending == 0 {
            self.feed(id).mark_end_reached(stream);
        }
        self.start_reading(stream, id, response.name, subject, is_durable);
    }

    /// Handles the rejection of a request that required the API `level`.
    fn handle_rejection(&mut self, stream: &mut Core, id: FeedId, level: u32, error: ApiError) {
        // Other attempts of the same request would get the same rejection.
        self.disconnect(id);
        let feed = self.feed(id);
        // Reset the latency, because it lengthens the requested inactive threshold, which the
        // origin may limit.
        feed.response_latency = Duration::ZERO;

        let has_code = |other: ApiError| error.err_code == other.err_code;
        let is_identity_mismatch = has_code(errors::STREAM_IDENTITY_MISMATCH);
        if is_mirror_rejection(&error) && !feed.gets_were_rejected {
            feed.has_consistent_origin = true;
            feed.gets_were_rejected = true;
            self.update_direct_gets(stream);
            self.request_consumer(stream, id, Some(level));
        } else if is_identity_mismatch && feed.is_mirror {
            let error = feed.restart_error();
            self.fail(stream, id, error);
        } else if is_identity_mismatch && (!feed.identity.is_empty() || feed.position > 0) {
            self.restart_source(id);
            self.request_consumer(stream, id, None);
        } else if level > 0
            && (has_code(errors::REQUIRED_API_LEVEL) || has_code(errors::INVALID_JSON))
        {
            let lower_level = match level {
                IDENTITY_API_LEVEL => SOURCING_API_LEVEL,
                _ => 0,
            };
            self.request_consumer(stream, id, Some(lower_level));
        } else {
            self.fail(stream, id, error);
        }
    }

    /// Restarts a source from the beginning, because its origin is a different stream than before,
    /// or has restarted empty.
    fn restart_source(&mut self, id: FeedId) {
        let feed = self.feeds.get_mut(&id).expect("the feed exists");
        feed.position = 0;
        feed.identity = String::new();
        feed.start_time = None;
        feed.last_copied = None;
        feed.scanned_to = None;
        feed.has_reached_end = true;
        self.positions.mark_changed(id, feed);

        let name = &feed.source.name;
        let text =
            format!("is copying {name:?} from the beginning: that stream was recreated or reset");
        self.effects.push_back(StreamEffect::Warn(text));
    }

    /// Advances the feed's position to `skipped_to`, up to which the origin has no messages for it.
    fn position_feed(
        &mut self,
        stream: &mut Core,
        id: FeedId,
        skipped_to: Sequence,
        identity: &[u8],
    ) {
        let identity = String::from_utf8_lossy(identity);
        if self.feed(id).is_mirror {
            self.record_identity(stream, id, &identity);
            self.count_missed(stream, id, skipped_to);
            if skipped_to >= stream.log.next_sequence() {
                stream.skip_in_mirror(skipped_to + 1);
            }
            return;
        }

        let known_identity = &self.feed(id).identity;
        let is_other =
            !known_identity.is_empty() && !identity.is_empty() && *known_identity != identity;
        // The origin only creates a consumer for another identity if it has the same history. It
        // does not check the reset of a user-created consumer.
        if is_other && self.feed(id).source.consumer.is_some() {
            self.restart_source(id);
        }

        self.count_missed(stream, id, skipped_to);
        let feed = self.feeds.get_mut(&id).expect("the feed exists");
        if skipped_to > feed.position || feed.identity != identity || feed.start_time.is_some() {
            feed.position = feed.position.max(skipped_to);
            feed.identity = identity.into_owned();
            feed.start_time = None;
            self.positions.mark_changed(id, feed);
        }
    }

    /// Accounts for messages up to `skipped_to` that the origin may have removed while the feed was
    /// disconnected. The subjects of those messages are unknown, so with a filter, all that the
    /// previous consumer had not scanned count.
    fn count_missed(&mut self, stream: &mut Core, id: FeedId, skipped_to: Sequence) {
        let scanned_to = self.feed(id).scanned_to.take();
        let feed = &self.feeds[&id];
        let mut position = feed.position_in(stream);
        if feed.is_filtered() {
            // Without a start sequence, nats-server may have advanced to the first match.
            match scanned_to {
                Some(scanned_to) if position > 0 => position = position.max(scanned_to),
                _ => return,
            }
        }

        if feed.count_skipped(stream, position, skipped_to, true) {
            let name = &feed.source.name;
            let first = position + 1;
            let text = format!(
                "skipped messages {first} to {skipped_to} of {name:?}: that stream removed them before \
                 they were copied"
            );
            self.effects.push_back(StreamEffect::Warn(text));
        }
    }

    /// Starts reading. The feed only subscribes now, so that no delivery can arrive before the
    /// response.
    fn start_reading(
        &mut self,
        stream: &Core,
        id: FeedId,
        consumer: String,
        subject: String,
        is_durable: bool,
    ) {
        self.disconnect(id);
        let feed = self.feed(id);
        feed.phase = FeedPhase::Reading;
        feed.reading = Some(Box::new(ReadState {
            consumer,
            is_durable,
            probe: None,
            has_progressed: false,
            delivered: 0,
            queue: Backlog::default(),
            stuck_since: MonoTime::NEVER,
            stall: None,
        }));
        feed.error = None;
        feed.last_contact_at = Some(stream.time.now);
        feed.has_consistent_origin = std::mem::take(&mut feed.gets_were_rejected);

        self.subscribe(StreamSubscription::Feed(id), Some(subject));
        self.set_timer(id, stream.time.now);
        self.update_direct_gets(stream);
    }

    /// Makes a single attempt to delete the feed's consumer. A leftover durable consumer would
    /// retain the origin's messages.
    pub(super) fn delete_consumer(&mut self, stream: &mut Core, id: FeedId) {
        let feed = &self.feeds[&id];
        let Some(account) = &self.account else {
            return;
        };
        if feed.source.consumer.is_some() {
            // The user has created that consumer.
            return;
        }

        let name = match &feed.reading {
            Some(reading) if is_token(&reading.consumer) => reading.consumer.clone(),
            _ => feed.consumer_name(stream, account),
        };

        let path = format!("CONSUMER.DELETE.{}.{name}", feed.source.name);
        let request = feed.api_request(&path, new_inbox(stream));
        self.effects.push_back(StreamEffect::Send(request));
    }
}

pub(super) fn is_token(text: &str) -> bool {
    text.len() <= CONSUMER_NAME_BYTES_MAX && crate::config::is_asset_name(text)
}

impl Feed {
    /// Returns the deliver subject to subscribe to. The subject is validated, so that a response
    /// cannot make the feed subscribe to arbitrary subjects.
    fn subject_for(&self, config: ResponseConfig) -> Result<String, ApiError> {
        let subject = config.deliver_subject;
        match &self.source.consumer {
            Some(consumer) if config.ack_policy == AckPolicy::FlowControl => {
                Ok(consumer.deliver_subject.clone())
            }
            Some(_) if self.is_mirror => Err(errors::MIRROR_CONSUMER_REQUIRES_ACK_FC),
            Some(_) => Err(errors::SOURCE_CONSUMER_REQUIRES_ACK_FC),
            None if subject
                .strip_prefix(&self.deliver_prefix())
                .is_some_and(is_token)
                && is_pedantic_publish(subject.as_bytes()) =>
            {
                Ok(subject)
            }
            None => Err(self.setup_error(INVALID_RESPONSE)),
        }
    }
}

/// Returns a new reply subject.
pub(super) fn new_inbox(stream: &mut Core) -> String {
    format!("$JSC.R.{}", random_token(&mut stream.random))
}

fn random_token(random: &mut Secrets) -> String {
    let mut name = random.next_name();
    name.truncate(RANDOM_LENGTH);
    name
}
