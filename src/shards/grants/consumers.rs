//! Authorizes the creation and use of consumers. *Control path.*
//!
//! A consumer created by a user with grants belongs to that user. A durable consumer without an
//! owner is shared: any user whose grants cover its filters may consume from it, but changing it
//! requires the manage right.

use super::domains::parse_consumer_address;
use super::requests::NO_CONSUMER;
use super::{AuthResult, Authorizer, DestinationKind, GrantDecision, NotAllowed, Pass, reject};
use serde_json::json;
use trunkline_configuration::model::Grants;
use trunkline_configuration::model::Right::{self, Consume, Manage, Read, Write};
use trunkline_jetstream::api::{Action, Call, ConsumerRequest, Kind};
use trunkline_jetstream::config::is_asset_name;
use trunkline_jetstream::consumer::config::{
    AckPolicy, ConsumerConfig, DEAD_LETTER_KEY, raw_dead_letter_subject,
};
use trunkline_jetstream::errors::{BAD_REQUEST, CONSUMER_DOES_NOT_EXIST, INVALID_JSON};
use trunkline_jetstream::json::{self, UnknownFields};
use trunkline_jetstream::owners::OWNER_KEY;
use trunkline_routing::auth::grants::{INBOX_TOKEN, put_target_stream, user_inbox};
use trunkline_routing::auth::{
    AckPrefix, GrantLookupResult, InspectedConsumer, LookupTarget, Scope,
};

/// The consumer that a create request addresses, as it relates to the requesting user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CreateTarget<'a> {
    /// The consumer does not exist yet.
    New,
    /// The user's manage grant covers both the existing and the requested filters.
    Managed { owner: Option<&'a str> },
    /// The user owns the consumer.
    Own,
    /// The consumer has no owner. The user may use it, but not change it.
    Shared,
}

impl CreateTarget<'_> {
    /// The owner to write into the request of `user`, or `None` to leave its metadata unchanged.
    fn new_owner(self, user: &str, can_manage: bool, config: &ConsumerConfig) -> Option<String> {
        if self == CreateTarget::Shared {
            return None;
        }
        if !can_manage {
            return Some(user.to_owned());
        }

        // A manager may choose the owner. Otherwise its update keeps the owner, and a durable
        // consumer without one is shared.
        if config.metadata.contains_key(OWNER_KEY) {
            return None;
        }
        if let CreateTarget::Managed { owner: Some(owner) } = self {
            return Some(owner.to_owned());
        }
        (!config.is_durable()).then(|| user.to_owned())
    }
}

fn required_right(is_durable: bool) -> [Right; 1] {
    [if is_durable { Consume } else { Read }]
}

fn covers_consumer(
    grants: &Grants,
    stream: &str,
    rights: &[Right],
    consumer: &InspectedConsumer,
) -> bool {
    Scope::for_stream(grants, stream, rights)
        .covers_all(consumer.filters.iter().map(String::as_str))
}

/// Whether a consumer is the user's own, or is shared.
fn is_accessible(grants: &Grants, consumer: &InspectedConsumer) -> bool {
    match &consumer.owner {
        Some(owner) => *owner == grants.user,
        None => consumer.is_durable,
    }
}

/// Whether a user may see that a consumer exists.
pub(super) fn is_visible(grants: &Grants, stream: &str, consumer: &InspectedConsumer) -> bool {
    let rights = required_right(consumer.is_durable);
    is_accessible(grants, consumer) && covers_consumer(grants, stream, &rights, consumer)
        || covers_consumer(grants, stream, &[Manage], consumer)
}

impl<'a> Authorizer<'a> {
    fn consumer(&self, stream: &str, name: &str) -> AuthResult<Option<&'a InspectedConsumer>> {
        if !is_asset_name(stream) || !is_asset_name(name) {
            return Err(NotAllowed::Reject(BAD_REQUEST));
        }

        match self.lookup(LookupTarget::Consumer(stream.to_owned(), name.to_owned()))? {
            Some(GrantLookupResult::Consumer(info)) => Ok(Some(info)),
            _ => Ok(None),
        }
    }

    /// Checks that the user may consume from a consumer. Returns the lookup target that the
    /// decision depends on.
    pub(super) fn check_use(&self, stream: &str, name: &str) -> AuthResult<LookupTarget> {
        let lookup_target = LookupTarget::Consumer(stream.to_owned(), name.to_owned());
        let cached =
            (self.cache).and_then(|(cache, account, now)| cache.get(account, &lookup_target, now));
        let consumer = match cached {
            Some(GrantLookupResult::Consumer(info)) => info,
            _ => self.consumer(stream, name)?.ok_or(NO_CONSUMER)?,
        };
        self.check_access(stream, name, consumer)?;

        // An ack removes a message from a work queue, so the read right is not enough there.
        let is_read_only = !covers_consumer(self.grants, stream, &[Consume, Manage], consumer);
        if consumer.has_acks && is_read_only && self.is_work_queue(stream)? {
            return Err(self.missing_grant(&[Consume], stream));
        }
        Ok(lookup_target)
    }

    fn check_access(
        &self,
        stream: &str,
        name: &str,
        consumer: &InspectedConsumer,
    ) -> AuthResult<()> {
        let is_exempt = self.may_use_unowned && consumer.owner.is_none();
        if !is_exempt && !is_accessible(self.grants, consumer) {
            return Err(reject(format_args!(
                "the consumer {name:?} belongs to another user"
            )));
        }

        let rights = required_right(consumer.is_durable);
        let is_covered = covers_consumer(self.grants, stream, &rights, consumer);
        self.require(is_covered, &rights, stream)
    }

    /// Authorizes an ack or a flow control response. Returns `None` for any other subject.
    pub(super) fn authorize_ack(&self, subject: &[u8]) -> Option<AuthResult> {
        let address = parse_consumer_address(subject)?;
        let stream = std::str::from_utf8(address.stream).ok()?;
        let name = std::str::from_utf8(address.consumer).ok()?;

        let (pass, may_use_unowned) = match AckPrefix::parse(subject) {
            Some((prefix, ..)) => (Pass::Acks(prefix), self.may_use_unowned),
            // Only a subscriber knows the subject of a flow control request. Without its response,
            // a watcher that is older than the user's grants would stall while its heartbeats
            // continue.
            None => (Pass::Literal(subject.into()), true),
        };
        let authorizer = Authorizer {
            may_use_unowned,
            ..*self
        };

        let rights = [Consume, Read];
        let has_right = self.require(!self.scope(stream, &rights).is_empty(), &rights, stream);
        let decision = has_right
            .and_then(|()| self.check_address(&address))
            .and_then(|()| authorizer.check_use(stream, name))
            .map(|target| GrantDecision::RouteAndCache(pass, Some(target)));
        Some(decision)
    }

    /// Authorizes an info, delete, pause, unpin or reset request for a consumer.
    pub(super) fn authorize_consumer_request(&self, call: &Call<'_>) -> AuthResult {
        let stream = call.stream;
        let name = call.consumer;
        if self.has_unrestricted(stream, Manage) {
            return Ok(GrantDecision::Route);
        }

        let consumer = self.consumer(stream, name)?.ok_or(NO_CONSUMER)?;
        if !covers_consumer(self.grants, stream, &[Manage], consumer) {
            self.check_access(stream, name, consumer)?;
            if consumer.owner.is_none() && call.kind != Kind::ConsumerInfo {
                return Err(self.shared_consumer_error(stream, name));
            }
        }
        Ok(GrantDecision::Route)
    }

    fn shared_consumer_error(&self, stream: &str, name: &str) -> NotAllowed {
        let user = &self.grants.user;
        reject(format_args!(
            "the consumer {name:?} is shared, and user {user:?} has no grant to manage {stream:?}"
        ))
    }

    /// Authorizes a create request. The forwarded request is re-serialized here, so that no other
    /// server can interpret it differently.
    pub(super) fn authorize_consumer_create(&self, call: &Call<'_>, body: &[u8]) -> AuthResult {
        let stream = call.stream;
        let jetstream = self.options.jetstream.as_ref();
        let unknown_fields = if jetstream.is_none_or(|jetstream| jetstream.strict) {
            UnknownFields::Reject
        } else {
            UnknownFields::Ignore
        };
        let mut request = json::read::<ConsumerRequest>(body, unknown_fields)
            .map_err(|reason| NotAllowed::Reject(INVALID_JSON.with(reason)))?;
        let name = requested_name(call, &request.config)?;
        let can_manage = self
            .scope(stream, &[Manage])
            .covers_all(request.config.filters());
        self.check_consumer_config(stream, &request.config, can_manage)?;

        let mut existing = None;
        let mut target = CreateTarget::New;
        if !name.is_empty() {
            existing = self.consumer(stream, &name)?;
            if let Some(existing) = existing {
                target = self.classify_existing(stream, &name, existing, can_manage)?;
            }
            request.action = self.permitted_action(stream, &name, target, request.action)?;
        }

        // Keep the deliver subject unchanged if the existing consumer already has it.
        let config = &mut request.config;
        if existing.is_none_or(|existing| existing.deliver_subject != config.deliver_subject)
            && let Some(inbox) =
                user_inbox(self.grants).qualified(config.deliver_subject.as_bytes())
        {
            config.deliver_subject = String::from_utf8_lossy(&inbox).into_owned();
        }

        if let Some(owner) = target.new_owner(&self.grants.user, can_manage, config) {
            config.metadata.insert(OWNER_KEY.to_owned(), owner);
        }

        let mut body = json!({"stream_name": request.stream, "config": request.config});
        match request.action {
            Action::Both => {}
            Action::Create => body["action"] = json!("create"),
            Action::Update => body["action"] = json!("update"),
        }
        if request.pedantic {
            body["pedantic"] = json!(true);
        }
        Ok(GrantDecision::Rewrite(json::write(&body)))
    }

    /// Checks that the user may have a consumer with this configuration. `can_manage` means that
    /// its manage grant covers the consumer's filters.
    fn check_consumer_config(
        &self,
        stream: &str,
        config: &ConsumerConfig,
        can_manage: bool,
    ) -> AuthResult<()> {
        let is_covered = |rights: &[Right]| self.scope(stream, rights).covers_all(config.filters());
        let rights = required_right(config.is_durable());
        self.require(can_manage || is_covered(&rights), &rights, stream)?;

        self.check_destinations(stream, config)?;
        if !(can_manage || self.is_configured_user && self.has_local_jetstream()) {
            self.check_dead_letters_unreadable(stream, config)?;
        }

        // An ack removes a message from a work queue, so the read right is not enough there.
        let has_ephemeral_acks = !config.is_durable() && config.ack_policy != AckPolicy::None;
        if has_ephemeral_acks && !is_covered(&[Consume, Manage]) && self.is_work_queue(stream)? {
            return Err(self.missing_grant(&[Consume], stream));
        }
        Ok(())
    }

    /// Classifies the consumer that a create request names. Fails if the user may not even use it.
    fn classify_existing(
        &self,
        stream: &str,
        name: &str,
        existing: &'a InspectedConsumer,
        can_manage: bool,
    ) -> AuthResult<CreateTarget<'a>> {
        let owner = existing.owner.as_deref();
        if can_manage && covers_consumer(self.grants, stream, &[Manage], existing) {
            return Ok(CreateTarget::Managed { owner });
        }

        self.check_access(stream, name, existing)?;
        Ok(owner.map_or(CreateTarget::Shared, |_| CreateTarget::Own))
    }

    /// The action with which a create request is forwarded, so that it cannot change a consumer
    /// that the user may not change.
    fn permitted_action(
        &self,
        stream: &str,
        name: &str,
        target: CreateTarget<'_>,
        requested: Action,
    ) -> AuthResult<Action> {
        match (target, requested) {
            (CreateTarget::New, Action::Update) => Err(NotAllowed::Reject(CONSUMER_DOES_NOT_EXIST)),
            (CreateTarget::Shared, Action::Update) => Err(self.shared_consumer_error(stream, name)),
            // Another user may create the consumer first.
            (CreateTarget::New, _) if !self.has_unrestricted(stream, Manage) => Ok(Action::Create),
            // Workers resend the definition, which succeeds as a create only if it changes nothing.
            (CreateTarget::Shared, _) => Ok(Action::Create),
            _ => Ok(requested),
        }
    }

    /// Checks that a consumer sends only messages that its user may read, and only to subjects that
    /// the user may send to.
    pub(super) fn check_destinations(
        &self,
        stream: &str,
        config: &ConsumerConfig,
    ) -> AuthResult<()> {
        if !config.serves_clients() {
            return Err(reject("only mirrors and sources set direct or sourcing"));
        }

        let dead_letter_subject = raw_dead_letter_subject(&config.metadata);
        if config.is_push() || dead_letter_subject.is_some() {
            let rights = [Read, Consume];
            let may_read = self.scope(stream, &rights).covers_all(config.filters());
            self.require(may_read, &rights, stream)?;
        }

        if config.is_push() {
            let target = &config.deliver_subject;
            self.check_destination(DestinationKind::Reply, "deliver_subject", target.as_bytes())?;
            self.check_deliveries_to(target.as_bytes())?;
        }
        if let Some(subject) = dead_letter_subject {
            self.check_destination(DestinationKind::Stored, DEAD_LETTER_KEY, subject.as_bytes())?;
        }
        Ok(())
    }

    /// Checks that the user cannot read the consumer's dead letters. This applies when the stream's
    /// server would not notice that the user has lost its grant. The user could then keep reading
    /// the stream through the dead letters, so the dead letters must go to a subject that the user
    /// cannot read.
    fn check_dead_letters_unreadable(
        &self,
        stream: &str,
        config: &ConsumerConfig,
    ) -> AuthResult<()> {
        let Some(target) = raw_dead_letter_subject(&config.metadata) else {
            return Ok(());
        };
        let may_read = |name: String| !self.scope(&name, &[Read, Consume]).is_empty();
        if self.permissions.may_subscribe(target.as_bytes(), b"")
            || self.stream_storing(target)?.is_some_and(may_read)
        {
            return Err(reject(format_args!(
                "user {:?} can read the dead letters at {target:?}, so it needs a grant to manage {stream:?}",
                self.grants.user
            )));
        }
        Ok(())
    }

    /// Checks a delivery subject that a stream may store. Another domain may run nats-server, which
    /// stores a delivery under its original subject.
    pub(super) fn check_deliveries_to(&self, subject: &[u8]) -> AuthResult<()> {
        if !subject.starts_with(INBOX_TOKEN)
            && !self.has_local_jetstream()
            && let Some(other) = self.stream_storing(&String::from_utf8_lossy(subject))?
        {
            self.require_unrestricted(&other, Write)?;
        }
        Ok(())
    }

    fn stream_storing(&self, subject: &str) -> AuthResult<Option<String>> {
        match self.lookup(LookupTarget::StreamForSubject(subject.to_owned()))? {
            Some(GrantLookupResult::Stream(stream)) => Ok(Some(stream.name.clone())),
            _ => Ok(put_target_stream(subject.as_bytes())),
        }
    }
}

/// The name that a request gives, in its subject or its body. Empty if the server chooses one.
fn requested_name(call: &Call<'_>, config: &ConsumerConfig) -> AuthResult<String> {
    let first_token = call.rest.split(|byte| *byte == b'.').next();
    let in_subject = String::from_utf8_lossy(first_token.unwrap_or_default());
    let candidates = [call.consumer, &in_subject, &config.name, &config.durable];
    let mut names = candidates.into_iter().filter(|name| !name.is_empty());
    let first = names.next().unwrap_or_default();
    if names.all(|name| name == first) {
        Ok(first.to_owned())
    } else {
        Err(reject("the request gives the consumer two names"))
    }
}
