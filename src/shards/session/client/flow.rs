//! A client's rate limits and slow consumer policy. *Hot path* for rate-limited clients.
//!
//! A limited client's input is cut before the first message that must wait. The rest is buffered
//! and the client is paused, so that TCP applies backpressure.
//!
//! Every publish counts, including replies, acks, API requests, and those of MQTT and HTTP clients.
//! Links are exempt, and the system account is exempt from the `connection` limit. Buffered
//! messages are published even if the client disconnects, but a client that closes without a flush
//! can lose those in its own socket buffer.

use super::Client;
use super::login::LoginStage;
use crate::session::role::Context;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_protocols::protocol::op::Op;
use trunkline_protocols::protocol::parser::{self, LineCache, Step};
use trunkline_routing::lanes::{Pause, Sender};

/// Maximum number of operations scanned at once.
const MAX_SCAN_OPS: usize = 4096;
/// Minimum length of a pause, because each pause copies the buffered bytes.
const MIN_PAUSE_MILLIS: u8 = 25;

/// Where a client's input is cut, and how long the rest must wait.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cut {
    pub(super) offset: usize,
    wait: Duration,
}

impl Client {
    /// Applies the user's rate limits and slow consumer policy from the settings.
    pub(super) fn apply_flow_rules(&mut self, context: &mut Context<'_>) {
        // A leaf node carries many clients, which are limited by their own server.
        if self.user.endpoint.kind.is_leaf() {
            return;
        }

        let settings = context.settings;
        let account_id = self.user.account();
        let user = self.user.profile.user();
        let account_name = settings.accounts.name(account_id);
        let is_system = settings.system == Some(account_id);
        let previous = self.throttle.take();
        self.throttle = settings
            .limiters
            .build_throttle(user, account_name, is_system, previous);

        // `device` is set for an MQTT client.
        if self.device.is_none() {
            let policy = settings
                .options
                .slow_consumers
                .policy_for(user, account_name);
            let slot = self.user.endpoint.id.slot;
            context.router.outboxes.set_policy(slot, policy);
        }
    }

    /// Whether the client receives its own messages.
    pub fn has_echo(&self) -> bool {
        self.user.profile.options.echo
    }

    pub fn is_rate_limited(&self) -> bool {
        self.throttle.is_some()
    }

    /// Applies the flow rules at login. Input that arrived together with the login is rate-limited
    /// too.
    pub(super) fn apply_flow_rules_at_login(&mut self, context: &mut Context<'_>) {
        self.apply_flow_rules(context);
        if self.throttle.is_some() && self.device.is_none() {
            self.intake.fall_behind();
        }
    }

    /// Applies the flow rules at the start of a session or after a reload. An unauthenticated
    /// client is not charged to any bucket.
    pub(super) fn refresh_flow_rules(&mut self, context: &mut Context<'_>) {
        if self.login.stage != LoginStage::Unauthorized {
            self.apply_flow_rules(context);
        }
    }

    /// Charges the messages at the start of `bytes` to the rate limit. Returns where to cut the
    /// input, or `None` if all of them may be published.
    #[inline(never)]
    pub(super) fn find_cut(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Option<Cut> {
        let limits = self.parse_limits(context);
        let mut line_cache = LineCache::default();
        let throttle = self.throttle.as_mut()?;

        let mut offset = 0;
        let mut message_count = 0;
        for _ in 0..MAX_SCAN_OPS {
            let rest = &bytes[offset..];
            if rest.is_empty() {
                return None;
            }

            // `size` is `None` for an operation that publishes nothing.
            context.router.charge(cost::NODE);
            let (size, len) = match parser::next_uniform(rest, &limits, &mut line_cache, false) {
                Some((uniform, len)) => (Some(uniform.first.size()), len),
                None => match parser::parse_other(rest, &limits) {
                    Ok(Step::Op(Op::Publish(message), len)) => (Some(message.size()), len),
                    Ok(Step::Op(Op::PublishNonCanonical(loose), len)) => {
                        (Some(loose.canonicalize_tail(&mut Vec::new()).size()), len)
                    }
                    // The session yields after a login, and different limits may apply then.
                    Ok(Step::Op(Op::Connect(_), _) | Step::Incomplete(_)) | Err(_) => return None,
                    Ok(Step::Op(_, len)) => (None, len),
                },
            };

            if let Some(size) = size {
                if let Err(wait) = throttle.admit(message_count, size, context.now) {
                    return Some(Cut { offset, wait });
                }
                message_count += 1;
            }
            offset += len;
        }

        // The scan limit is reached. Cut here, with only a short pause.
        Some(Cut {
            offset,
            wait: Duration::ZERO,
        })
    }

    /// Records that `messages` were published, and pauses if the client has reached a `cut`.
    #[inline(never)]
    pub(super) fn record_published(
        &mut self,
        messages: u64,
        cut: Option<Cut>,
        context: &mut Context<'_>,
    ) {
        if let Some(throttle) = &mut self.throttle {
            throttle.record_published(usize::try_from(messages).unwrap_or(usize::MAX));
        }
        if let Some(cut) = cut {
            self.wait_for_rate(cut.wait, context);
        }
    }

    /// Charges one message to the rate limit. Returns `false` if it must wait.
    #[inline(never)]
    pub(super) fn admit_one(&mut self, message_size: usize, context: &mut Context<'_>) -> bool {
        let Some(throttle) = &mut self.throttle else {
            return true;
        };
        let verdict = throttle.admit(0, message_size, context.now);
        match verdict {
            Ok(()) => throttle.record_published(1),
            Err(wait) => self.wait_for_rate(wait, context),
        }
        verdict.is_ok()
    }

    /// Pauses for the rate limit. A long wait is split into several pauses, and the message is
    /// retried after each.
    fn wait_for_rate(&mut self, wait: Duration, context: &mut Context<'_>) {
        let millis = u8::try_from(wait.as_millis() + 1).unwrap_or(u8::MAX);
        let pause = if wait.is_zero() {
            Pause::Short
        } else {
            Pause::Stall(millis.max(MIN_PAUSE_MILLIS))
        };
        self.pause_self(pause, context);
    }

    /// Pauses this client. Unhandled input is buffered until the pause ends.
    pub(super) fn pause_self(&mut self, pause: Pause, context: &mut Context<'_>) {
        let id = self.user.endpoint.id;
        let sender = Sender::new(context.router.lanes.shard(), id);
        self.intake.fall_behind();
        context.requests.changed.push(id);
        context.router.outboxes.pause(sender, pause);
    }
}
