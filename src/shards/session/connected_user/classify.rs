//! Decides which steps of publishing a client's message needs before it is routed. *Hot path.*
//!
//! [`Classifier::classify`] is the one list of these rules. `publish` runs the step that it
//! returns, and a publish batch ends before the first message that needs a step. A new rule belongs
//! here, so that both paths apply it.
//!
//! Two checks are elsewhere, because each path makes them at a different point:
//!
//! | check | `publish` | publish batch |
//! |---|---|---|
//! | reserved subjects | `publish_allowed` | the router, and [`Classifier::is_batchable`] |
//! | grants | `enforce_grants` | `publish_qualified_batch`, before it rewrites the subjects |

use super::is_reserved_reply;
use super::stamps::needs_no_stamp;
use crate::session::member::SessionLimits;
use crate::session::permissions::PermissionCache;
use std::ops::RangeBounds;
use trunkline_base::budget::Budget;
use trunkline_base::subject::{Mappings, is_pedantic_publish};
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_routing::tracing::request::TraceRequest;

/// The steps that may precede routing, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    Stamp,
    PedanticError,
    MqttHeaders,
    Trace,
    Mapping,
    Permissions,
}

/// What the permissions of a user without grants say about a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Allowed,
    /// The subject is allowed, but the reply subject or the effects may be forbidden.
    NeedsEffectCheck,
    /// The subject is forbidden, unless the message responds to a request.
    OnlyAsResponse,
}

/// The parts of a user that decide which steps its messages need.
pub(super) struct Classifier<'a> {
    pub(super) rules: &'a SessionLimits,
    pub(super) is_pedantic: bool,
    /// The account's mappings. Only a publish batch searches them here.
    pub(super) mappings: Option<&'a Mappings>,
    pub(super) granted: &'a mut Option<Box<PermissionCache>>,
}

impl Classifier<'_> {
    /// Returns the first of `steps` that the messages need. `charge` receives the cost of lookups.
    ///
    /// A step that starts with a lookup is returned for a uniform batch whenever the user has it
    /// enabled. The step needs the lookup's result, so a lookup here would be made twice.
    #[inline(always)]
    pub(super) fn classify<M: Messages>(
        &mut self,
        steps: impl RangeBounds<Step>,
        messages: &M,
        mut charge: impl FnMut(usize),
    ) -> Option<Step> {
        let rules = self.rules;
        let first = messages.first();
        let subject = first.subject;

        if steps.contains(&Step::Stamp) && rules.stamps_sender && !needs_no_stamp(first) {
            return Some(Step::Stamp);
        }
        if steps.contains(&Step::PedanticError) && self.is_pedantic && !is_pedantic_publish(subject)
        {
            return Some(Step::PedanticError);
        }

        if first.header_len.is_some() {
            if steps.contains(&Step::MqttHeaders)
                && rules.has_mqtt
                && (!M::IS_IN_PUBLISH_BATCH || has_mqtt_headers(first))
            {
                return Some(Step::MqttHeaders);
            }
            if steps.contains(&Step::Trace) && may_request_trace(rules, messages) {
                return Some(Step::Trace);
            }
        }

        if steps.contains(&Step::Mapping) {
            if !M::IS_IN_PUBLISH_BATCH && rules.has_mappings {
                return Some(Step::Mapping);
            }
            if let Some(mappings) = self.mappings {
                charge(mappings.cost(subject));
                if mappings.find(subject).is_some() {
                    return Some(Step::Mapping);
                }
            }
        }

        if steps.contains(&Step::Permissions)
            && let Some(granted) = self.granted
            && (!M::IS_IN_PUBLISH_BATCH || access(granted, messages, charge) != Access::Allowed)
        {
            return Some(Step::Permissions);
        }
        None
    }

    /// Whether a message without headers can need a step.
    #[inline(always)]
    pub(super) fn has_subject_rules(&self) -> bool {
        let Self {
            rules,
            is_pedantic,
            mappings,
            granted,
        } = self;
        rules.stamps_sender || *is_pedantic || mappings.is_some() || granted.is_some()
    }

    /// Whether a message only needs routing. The caller evaluates `has_subject_rules` once per
    /// batch.
    #[inline(always)]
    pub(super) fn is_batchable(
        &mut self,
        message: &Message<'_>,
        has_subject_rules: bool,
        budget: &mut Budget,
    ) -> bool {
        if is_reserved_reply(message.reply()) {
            return false;
        }

        let mut charge = |steps| budget.charge(steps);
        if has_subject_rules {
            return self.classify(.., message, charge).is_none();
        }
        let step = self.classify(Step::MqttHeaders..=Step::Trace, message, &mut charge);
        debug_assert_eq!(step, self.classify(.., message, charge));
        step.is_none()
    }
}

/// Applies the permissions of a user without grants. It uses up no response permission.
#[inline(always)]
pub(super) fn access(
    granted: &mut PermissionCache,
    messages: &impl Messages,
    charge: impl FnOnce(usize),
) -> Access {
    let is_allowed = granted.may_always_publish(messages.first().subject);
    charge(granted.take_steps());

    if !is_allowed {
        Access::OnlyAsResponse
    } else if needs_effect_check(granted, messages) {
        Access::NeedsEffectCheck
    } else {
        Access::Allowed
    }
}

/// Whether the permissions may forbid the reply subject, or what a message causes.
#[inline(always)]
pub(super) fn needs_effect_check(granted: &PermissionCache, messages: &impl Messages) -> bool {
    granted.may_forbid_reply(messages.first().reply()) || messages.may_have_effects(granted)
}

#[inline(always)]
pub(super) fn may_request_trace(rules: &SessionLimits, messages: &impl Messages) -> bool {
    let traces_contexts = rules.traces_contexts;
    messages.any_headers(|headers| TraceRequest::may_be_in(headers, traces_contexts))
}

#[inline(always)]
pub(super) fn has_mqtt_headers(message: &Message<'_>) -> bool {
    memchr::memmem::find(message.headers(), b"Nmqtt-").is_some()
}

/// One message of a publish batch, or a uniform batch. The messages of a uniform batch share their
/// subjects, but not their headers.
pub(super) trait Messages {
    const IS_IN_PUBLISH_BATCH: bool;

    fn first(&self) -> &Message<'_>;

    /// Whether `test` holds for the header block of any message.
    fn any_headers(&self, test: impl Fn(&[u8]) -> bool) -> bool;

    /// Whether [`PermissionCache::may_have_effects`] holds for any message.
    fn may_have_effects(&self, granted: &PermissionCache) -> bool;
}

impl Messages for Message<'_> {
    const IS_IN_PUBLISH_BATCH: bool = true;

    #[inline(always)]
    fn first(&self) -> &Message<'_> {
        self
    }

    #[inline(always)]
    fn any_headers(&self, test: impl Fn(&[u8]) -> bool) -> bool {
        test(self.headers())
    }

    #[inline(always)]
    fn may_have_effects(&self, granted: &PermissionCache) -> bool {
        granted.may_have_effects(self.into())
    }
}

impl Messages for UniformBatch<'_> {
    const IS_IN_PUBLISH_BATCH: bool = false;

    #[inline(always)]
    fn first(&self) -> &Message<'_> {
        &self.first
    }

    #[inline]
    fn any_headers(&self, test: impl Fn(&[u8]) -> bool) -> bool {
        let start = self.first.line_len as usize;
        let len = self.first.header_len.unwrap_or(0) as usize;
        self.tails().any(|tail| test(&tail[start..start + len]))
    }

    #[inline(always)]
    fn may_have_effects(&self, granted: &PermissionCache) -> bool {
        if self.first.header_len.is_none() {
            return self.first.may_have_effects(granted);
        }
        self.iter_single()
            .any(|single| single.first.may_have_effects(granted))
    }
}
