//! The rate limits of a client, and its policy as a slow consumer. *Hot path* of clients with a
//! rate limit.
//!
//! A limited client's bytes are cut before the first message that must wait. The rest is carried,
//! and the client is paused, so TCP slows it down.

use super::Client;
use super::login::Stage;
use crate::session::role::Context;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_configuration::config::flow::SlowPolicy;
use trunkline_protocols::protocol::op::Op;
use trunkline_protocols::protocol::parser::{self, LineMemo, Step};
use trunkline_routing::lanes::{Pause, Sender};

/// Operations that are looked at in one go.
const AHEAD_MAX: usize = 4096;
/// A pause is not shorter, because each one copies the carried bytes.
const PAUSE_MILLIS_MIN: u8 = 25;

/// Where the bytes of a client are cut, and how long the rest waits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cut {
    pub(super) at: usize,
    wait: Duration,
}

impl Client {
    /// Takes over the limits and the policy that the settings give to its user.
    pub(super) fn follow_flow_rules(&mut self, context: &mut Context<'_>) {
        // A leaf node speaks for many clients, which have the limits of their own server.
        if self.user.endpoint.kind.is_leaf() {
            return;
        }
        let settings = context.settings;
        let id = self.user.account();
        let user = self.user.profile.user();
        let account = settings.accounts.name(id);
        let is_system = settings.system == Some(id);
        let before = self.throttle.take();
        self.throttle = settings
            .limiters
            .throttle((user, account), is_system, before);
        if self.device.is_none() {
            let policy = settings.options.slow_consumers.of(user, account);
            self.may_lose |= policy != SlowPolicy::Close;
            context
                .router
                .outboxes
                .set_policy(self.user.endpoint.id.slot, policy);
        }
    }

    pub fn is_rate_limited(&self) -> bool {
        self.throttle.is_some()
    }

    /// Takes them over at a login. What came together with it must pay too.
    pub(super) fn begin_flow_rules(&mut self, context: &mut Context<'_>) {
        self.follow_flow_rules(context);
        if self.throttle.is_some() && self.device.is_none() {
            self.intake.fall_behind();
        }
    }

    /// The same before a login, or after a reload. A stranger pays from no bucket.
    pub(super) fn renew_flow_rules(&mut self, context: &mut Context<'_>) {
        if self.login.stage != Stage::Unauthorized {
            self.follow_flow_rules(context);
        }
    }

    /// Lets the messages that `bytes` begin with pay. `None` if all of them may be published.
    #[inline(never)]
    pub(super) fn find_cut(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Option<Cut> {
        let limits = self.parse_limits(context);
        let mut memo = LineMemo::default();
        let throttle = self.throttle.as_mut()?;
        let mut at = 0;
        let mut messages = 0;
        for _ in 0..AHEAD_MAX {
            let left = Some(&bytes[at..]).filter(|left| !left.is_empty())?;
            context.router.charge(price::NODE);
            let (size, len) = match parser::next_uniform(left, &limits, &mut memo, false) {
                Some((uniform, len)) => (Some(uniform.first.size()), len),
                None => match parser::parse_other(left, &limits) {
                    Ok(Step::Op(Op::Publish(message), len)) => (Some(message.size()), len),
                    Ok(Step::Op(Op::PublishLoose(loose), len)) => {
                        (Some(loose.tighten(&mut Vec::new()).size()), len)
                    }
                    // The client falls behind after a login, and other limits may hold then.
                    Ok(Step::Op(Op::Connect(_), _) | Step::More(_)) | Err(_) => return None,
                    Ok(Step::Op(_, len)) => (None, len),
                },
            };
            if let Some(size) = size {
                if let Err(wait) = throttle.admit(messages, size, context.now) {
                    return Some(Cut { at, wait });
                }
                messages += 1;
            }
            at += len;
        }
        Some(Cut {
            at,
            wait: Duration::ZERO,
        })
    }

    /// So many messages are published. `cut` is the one that the client has reached.
    #[inline(never)]
    pub(super) fn follow_cut(
        &mut self,
        messages: u64,
        cut: Option<Cut>,
        context: &mut Context<'_>,
    ) {
        if let Some(throttle) = &mut self.throttle {
            throttle.published(usize::try_from(messages).unwrap_or(usize::MAX));
        }
        if let Some(cut) = cut {
            self.wait_for_rate(cut.wait, context);
        }
    }

    /// Lets one message pay. Returns `false` if it must wait.
    #[inline(never)]
    pub(super) fn admit_one(&mut self, bytes: usize, context: &mut Context<'_>) -> bool {
        let Some(throttle) = &mut self.throttle else {
            return true;
        };
        let verdict = throttle.admit(0, bytes, context.now);
        match verdict {
            Ok(()) => throttle.published(1),
            Err(wait) => self.wait_for_rate(wait, context),
        }
        verdict.is_ok()
    }

    /// A long wait is several pauses, after each of which the message asks again.
    fn wait_for_rate(&mut self, wait: Duration, context: &mut Context<'_>) {
        let millis = u8::try_from(wait.as_millis() + 1).unwrap_or(u8::MAX);
        let pause = if wait.is_zero() {
            Pause::Short
        } else {
            Pause::Stall(millis.max(PAUSE_MILLIS_MIN))
        };
        self.pause_self(pause, context);
    }

    /// The bytes that are not handled yet wait for the end of a pause.
    pub(super) fn pause_self(&mut self, pause: Pause, context: &mut Context<'_>) {
        let id = self.user.endpoint.id;
        let own = Sender::new(context.router.lanes.shard(), id);
        self.intake.fall_behind();
        context.requests.changed.push(id);
        context.router.outboxes.pause(own, pause);
    }
}
