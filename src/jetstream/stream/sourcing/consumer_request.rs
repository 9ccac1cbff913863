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
use super::feed::{Feed, FeedPhase, PendingRequest, ReadState};
use super::history::CopyMark;
use crate::consumer::config::{AckPolicy, ConsumerConfig, DeliverPolicy};
use crate::errors::{self, ApiError};
use crate::json::{self, Nanos, Time};
use crate::owners::OWNER_KEY;
use crate::stream::admission::Backlog;
use crate::stream::core::Core;
use crate::stream::effects::FeedId;
use crate::stream::{OutboundMessage, Publication, StreamEffect, StreamSubscription};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::secrets::Secrets;
use trunkline_base::subject::{Pattern, has_white_space, is_pedantic_publish};
use trunkline_log::{CLIENT_SEQUENCE_MAX, Sequence};
use trunkline_protocols::events::server_hash;
use trunkline_protocols::protocol::headers;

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
            (false, true) => format!(
                "{SOURCE_PREFIX}{}",
                server_hash(&format!("{hash} {}", self.key()))
            ),
        }
    }

    /// Returns the prefix of the feed's deliver subjects.
    fn deliver_prefix(&self) -> String {
        let external = self.source.external.as_ref().map(|it| &*it.deliver);
        let prefix = external.filter(|it| !it.is_empty()).unwrap_or("$JS");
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
        let kind = if self.is_mirror { "mirror" } else { "src" };
        let origin_labels = [
            ("stream", &*stream.config.name),
            ("acc", account),
            ("domain", &*stream.server.domain),
        ];
        let non_empty_labels = origin_labels
            .into_iter()
            .filter(|(_, value)| !value.is_empty());
        config.metadata.extend(
            non_empty_labels.map(|(key, value)| (format!("_nats.{kind}.{key}"), value.to_owned())),
        );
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
            transforms => config
                .filter_subjects
                .extend(transforms.iter().map(|it| it.source.clone())),
        }
        config
    }
}

impl Sourcing {
    /// Sends or repeats the request for a consumer. Without `level`, a new request uses the highest
    /// API level for its kind of feed.
    pub(super) fn request_consumer(&mut self, stream: &mut Core, id: FeedId, level: Option<u32>) {
        let feed = &self.feeds[&id];
        let account = self.account.as_deref().unwrap_or_default();
        let pending = feed.request.as_deref();
        let now = stream.time.now;
        let level = level.or_else(|| pending.map(|it| it.level));
        let level = level.unwrap_or(if feed.is_mirror {
            SOURCING_API_LEVEL
        } else {
            IDENTITY_API_LEVEL
        });
        let origin = &feed.source.name;
        let mut deliver_subject = String::new();
        let (api_path, payload) = match &feed.source.consumer {
            Some(consumer) => (
                format!("CONSUMER.RESET.{origin}.{}", consumer.name),
                Vec::new(),
            ),
            None => {
                let config = &feed.consumer_config(stream, account, level);
                deliver_subject.clone_from(&config.deliver_subject);
                let mut api_path = format!("CONSUMER.CREATE.{origin}");
                let filter = &config.filter_subject;
                // Append the consumer name and the filter, because an export may allow only this
                // form of the subject. An invalid filter is left out, and the origin rejects it in
                // the body.
                let is_pattern = Pattern::new(filter.as_bytes()).is_some()
                    && !has_white_space(filter.as_bytes());
                if is_pattern && filter.len() <= FILTER_BYTES_MAX {
                    api_path += &format!(".{}.{filter}", config.name);
                }
                (
                    api_path,
                    json::write(&CreateRequest {
                        stream_name: origin,
                        config,
                    }),
                )
            }
        };
        let mark_header = feed.last_copied_in(stream).map(CopyMark::header_line);
        let mut extra_headers = mark_header.unwrap_or_default();
        if feed.is_mirror && stream.config.mirror_direct && !feed.gets_were_rejected {
            extra_headers += &format!("{SERVES_GETS_HEADER}: true\r\n");
        }
        let headers = match level {
            IDENTITY_API_LEVEL => format!(
                "NATS/1.0\r\nNats-Required-Api-Level: {level}\r\n{IDENTITY_HEADER}: {}\r\n{extra_headers}\r\n",
                feed.identity
            ),
            SOURCING_API_LEVEL => {
                format!("NATS/1.0\r\nNats-Required-Api-Level: {level}\r\n{extra_headers}\r\n")
            }
            _ => String::new(),
        };
        let (reply, mut attempts) = match pending {
            Some(pending) => (pending.reply.clone(), pending.attempts.clone()),
            None => (
                format!("$JSC.R.{}", random_token(&mut stream.random)),
                Vec::new(),
            ),
        };
        if attempts.len() == MAX_TRACKED_ATTEMPTS {
            attempts.remove(0);
        }
        attempts.push((deliver_subject, now));
        let outbound = OutboundMessage {
            to: feed.source.api_subject(&api_path).into_bytes(),
            reply: reply.clone(),
            headers,
            payload,
            is_for_origin: true,
        };
        let timeout = (MIN_REQUEST_TIMEOUT * (1 << feed.failures.min(4))).min(MAX_REQUEST_TIMEOUT);
        self.effects.extend([
            StreamEffect::Subscribe(StreamSubscription::FeedResponses(id), Some(reply.clone())),
            StreamEffect::Send(outbound),
        ]);
        let feed = self.feed(id);
        feed.phase = FeedPhase::Requesting;
        feed.request = Some(Box::new(PendingRequest {
            level,
            reply,
            attempts,
        }));
        self.set_timer(id, now.after(timeout));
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
            let subscription = StreamSubscription::FeedResponses(id);
            self.effects
                .push_back(StreamEffect::Subscribe(subscription, None));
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
        let payload = Some(message.payload).filter(|it| it.len() <= MAX_RESPONSE_BYTES);
        stream
            .log
            .meter
            .count(payload.map_or(0, <[u8]>::len) * cost::JSON_BYTE);
        match payload.and_then(|it| serde_json::from_slice::<CreateResponse>(it).ok()) {
            Some(CreateResponse {
                error: Some(error), ..
            }) => self.handle_rejection(stream, id, error),
            Some(CreateResponse {
                name,
                config: Some(config),
                delivered,
                num_pending,
                ..
            }) => {
                let is_durable = config.ack_policy == AckPolicy::FlowControl;
                let mut attempts = request.attempts.iter();
                let attempt = attempts.find(|(subject, _)| *subject == config.deliver_subject);
                feed.response_latency =
                    attempt.map_or(Duration::ZERO, |it| stream.time.now.since(it.1));
                if is_durable && !attempts.as_slice().is_empty() {
                    // A later attempt gives this consumer another deliver subject, and its response
                    // will follow.
                    let wait = feed.response_latency + MAX_REQUEST_TIMEOUT;
                    feed.phase = FeedPhase::Requesting;
                    return self.set_timer(id, stream.time.now.after(wait));
                }
                if self.rewind_to_reuse(stream, id, message.headers) {
                    return self.retry(stream, id);
                }
                let feed = &self.feeds[&id];
                let mut fields = headers::iter(message.headers);
                let identity = fields.find(|(name, _)| *name == IDENTITY_HEADER.as_bytes());
                let identity = identity.map(|(_, value)| value).unwrap_or_default();
                let is_valid_identity =
                    identity.len() <= 64 && identity.iter().all(u8::is_ascii_graphic);
                match feed.subject_for(config) {
                    Ok(_) if !is_valid_identity || delivered.stream_seq >= CLIENT_SEQUENCE_MAX => {
                        self.fail(stream, id, feed.setup_error(INVALID_RESPONSE))
                    }
                    Ok(subject) => {
                        self.position_feed(stream, id, delivered.stream_seq, identity);
                        self.record_reuse(stream, id, message.headers);
                        if num_pending == 0 {
                            self.feed(id).mark_end_reached(stream);
                        }
                        self.start_reading(stream, id, name, subject, is_durable);
                    }
                    Err(error) => self.fail(stream, id, error),
                }
            }
            _ if message.headers.starts_with(b"NATS/1.0 503") => {
                let error = feed.setup_error("no responders");
                self.fail(stream, id, error);
            }
            _ => {
                let error = feed.setup_error(INVALID_RESPONSE);
                self.fail(stream, id, error);
            }
        }
    }

    fn handle_rejection(&mut self, stream: &mut Core, id: FeedId, error: ApiError) {
        let level = self
            .feed(id)
            .request
            .as_ref()
            .expect("the feed exists and has sent a request")
            .level;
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
            self.request_consumer(
                stream,
                id,
                Some(if level == IDENTITY_API_LEVEL {
                    SOURCING_API_LEVEL
                } else {
                    0
                }),
            );
        } else {
            self.fail(stream, id, error);
        }
    }

    /// Restarts a source from the beginning, because its origin is a different stream than before,
    /// or has restarted empty.
    fn restart_source(&mut self, id: FeedId) {
        let feed = self
            .feeds
            .get_mut(&id)
            .expect("the feed exists and has sent a request");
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
        let feed = self
            .feeds
            .get_mut(&id)
            .expect("the feed exists and has sent a request");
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
            stalled: None,
        }));
        feed.error = None;
        feed.last_contact_at = Some(stream.time.now);
        feed.has_consistent_origin = std::mem::take(&mut feed.gets_were_rejected);
        self.effects.push_back(StreamEffect::Subscribe(
            StreamSubscription::Feed(id),
            Some(subject),
        ));
        self.set_timer(id, stream.time.now);
        self.update_direct_gets(stream);
    }

    /// Makes a single attempt to delete the feed's consumer. A leftover durable consumer would
    /// retain the origin's messages.
    pub(super) fn delete_consumer(&mut self, stream: &mut Core, id: FeedId) {
        let feed = &self.feeds[&id];
        let Some(account) = self
            .account
            .as_ref()
            .filter(|_| feed.source.consumer.is_none())
        else {
            return;
        };
        let name = match &feed.reading {
            Some(reading) if is_token(&reading.consumer) => reading.consumer.clone(),
            _ => feed.consumer_name(stream, account),
        };
        let request = format!("CONSUMER.DELETE.{}.{name}", feed.source.name);
        self.effects.push_back(StreamEffect::Send(OutboundMessage {
            to: feed.source.api_subject(&request).into_bytes(),
            reply: format!("$JSC.R.{}", random_token(&mut stream.random)),
            is_for_origin: true,
            ..OutboundMessage::default()
        }));
    }
}

pub(super) fn is_token(text: &str) -> bool {
    text.len() <= 255 && crate::config::is_asset_name(text)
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

pub(super) fn random_token(random: &mut Secrets) -> String {
    let mut name = random.next_name();
    name.truncate(RANDOM_LENGTH);
    name
}
