//! Creates the stream on which the NATS Streaming adapter runs and records its clients. This is
//! needed when no adapter is serving: at the first start, and after the stream was deleted. Every
//! server runs this task, called a *founder*. *Control path.*

use super::calls::{NAME_IN_USE, parse_response};
use super::mapping::{CLIENTS_STREAM, clients_config};
use super::subjects::{REPLY_PREFIX, presence};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::api::Server;
use trunkline_jetstream::consumer::Interest;
use trunkline_jetstream::json;
use trunkline_jetstream::stream::service::{Founder, FounderEffect};
use trunkline_jetstream::stream::{OutboundMessage, Publication};

/// Minimum and maximum interval for polling for the adapter.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
const POLL_INTERVAL_SERVING: Duration = Duration::from_secs(1);

const CREATE_INTERVAL: Duration = Duration::from_millis(500);
/// The retry interval when the stream exists but has no leader.
const LEADERLESS_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Errors are reported only after this time. The servers of a cluster start one by one, so earlier
/// errors are normal.
const REPORT_DELAY: Duration = Duration::from_secs(5);

const READY: FounderEffect = FounderEffect::Notice("Streaming Server is ready");

#[derive(Debug)]
pub(super) struct StreamFounder {
    inbox: String,
    poll_at: MonoTime,
    create_at: MonoTime,
    /// Since when no adapter has been serving, or [`MonoTime::NEVER`] while one is.
    absent_since: MonoTime,
    is_served: bool,
}

impl StreamFounder {
    pub(super) fn new(seed: u64) -> StreamFounder {
        StreamFounder {
            inbox: format!("{REPLY_PREFIX}founder.{seed:x}"),
            poll_at: MonoTime::ZERO,
            create_at: MonoTime::ZERO,
            absent_since: MonoTime::NEVER,
            is_served: false,
        }
    }
}

impl Founder for StreamFounder {
    fn inbox(&self) -> &str {
        &self.inbox
    }

    fn next_deadline(&self) -> MonoTime {
        self.poll_at
    }

    fn run(
        &mut self,
        server: &Server,
        now: MonoTime,
        clients: &mut dyn Interest,
    ) -> Option<FounderEffect> {
        if clients.has_receiver(presence(server.site).as_bytes(), b"") {
            self.absent_since = MonoTime::NEVER;
            self.create_at = now;
            self.poll_at = now.after(POLL_INTERVAL_SERVING);
            // Log the notice once, when an adapter appears.
            return (!std::mem::replace(&mut self.is_served, true)).then_some(READY);
        }

        self.absent_since = self.absent_since.min(now);
        self.is_served = false;
        let interval = now.since(self.absent_since) / 4;
        self.poll_at = now.after(interval.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
        if now < self.create_at {
            return None;
        }

        let options = server.streaming.as_ref()?;
        self.create_at = now.after(CREATE_INTERVAL);
        Some(FounderEffect::Send(OutboundMessage {
            to: format!("$JS.API.STREAM.CREATE.{CLIENTS_STREAM}").into_bytes(),
            reply: self.inbox.clone(),
            payload: json::write(&clients_config(options)),
            is_for_origin: true,
            ..OutboundMessage::default()
        }))
    }

    fn handle_response(&mut self, response: &Publication<'_>, now: MonoTime) -> Option<String> {
        match parse_response(response) {
            Err(failure) if failure.code != NAME_IN_USE => {
                (now.since(self.absent_since) >= REPORT_DELAY).then(|| {
                    format!(
                        "NATS Streaming serves no clients: the stream {CLIENTS_STREAM:?} cannot be \
                         created: {}",
                        failure.text
                    )
                })
            }
            _ => {
                if self.absent_since < MonoTime::NEVER {
                    self.create_at = now.after(LEADERLESS_RETRY_INTERVAL);
                }
                None
            }
        }
    }
}
