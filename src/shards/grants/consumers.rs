//! Authorizes the creation and use of consumers. *Control path.*
//!
//! A consumer created by a user with grants belongs to that user. A durable consumer without an
//! owner is shared: any user whose grants cover its filters may consume from it, but changing it
//! requires the manage right.

use super::domains::address_in;
use super::requests::NO_CONSUMER;
use super::{GrantDecision, Judge, Judged, Outlet, Pass, Stop, refuse};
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
use trunkline_routing::auth::grants::{INBOX, stream_of_put, user_inbox};
use trunkline_routing::auth::{AckPrefix, Finding, InspectedConsumer, Scope, Topic};

fn right_for(is_durable: bool) -> [Right; 1] {
    [if is_durable { Consume } else { Read }]
}

fn covers(grants: &Grants, stream: &str, rights: &[Right], consumer: &InspectedConsumer) -> bool {
    Scope::of(grants, stream, rights).covers_all(consumer.filters.iter().map(String::as_str))
}

/// Whether a user may see that a consumer exists.
pub(super) fn is_visible(grants: &Grants, stream: &str, consumer: &InspectedConsumer) -> bool {
    let is_open = (consumer.owner.as_ref()).map_or(consumer.is_durable, |it| *it == grants.user);
    is_open && covers(grants, stream, &right_for(consumer.is_durable), consumer)
        || covers(grants, stream, &[Manage], consumer)
}

impl<'a> Judge<'a> {
    fn consumer(&self, stream: &str, name: &str) -> Judged<Option<&'a InspectedConsumer>> {
        if !is_asset_name(stream) || !is_asset_name(name) {
            return Err(Stop::Refuse(BAD_REQUEST));
        }
        Ok(
            match self.ask(Topic::Consumer(stream.to_owned(), name.to_owned()))? {
                Some(Finding::Consumer(facts)) => Some(facts),
                _ => None,
            },
        )
    }

    /// Checks that the user may consume from a consumer. Returns the lookup target that the
    /// decision depends on.
    pub(super) fn check_use(&self, stream: &str, name: &str) -> Judged<Topic> {
        let topic = Topic::Consumer(stream.to_owned(), name.to_owned());
        let recent = (self.recent).and_then(|(all, account, now)| all.get(account, &topic, now));
        let consumer = match recent {
            Some(Finding::Consumer(facts)) => facts,
            _ => self.consumer(stream, name)?.ok_or(NO_CONSUMER)?,
        };
        self.check_open(stream, name, consumer)?;
        // An ack removes a message from a work queue, so the read right is not enough there.
        let only_reads = !covers(self.grants, stream, &[Consume, Manage], consumer);
        if consumer.has_acks && only_reads && self.is_work_queue(stream)? {
            return Err(self.lacks(&[Consume], stream));
        }
        Ok(topic)
    }

    fn check_open(&self, stream: &str, name: &str, consumer: &InspectedConsumer) -> Judged<()> {
        let owner = consumer.owner.as_ref();
        if !owner.map_or(consumer.is_durable, |it| *it == self.grants.user) {
            return Err(refuse(format_args!(
                "the consumer {name:?} belongs to another user"
            )));
        }
        let rights = right_for(consumer.is_durable);
        self.require(
            covers(self.grants, stream, &rights, consumer),
            &rights,
            stream,
        )
    }

    /// Authorizes an ack or a flow control response. Returns `None` for any other subject.
    pub(super) fn acknowledge(&self, subject: &[u8]) -> Option<Judged> {
        let address = address_in(subject)?;
        let [stream, name] = [address.stream, address.consumer].map(std::str::from_utf8);
        let stream = stream.ok()?;
        let name = name.ok()?;
        let pass = match AckPrefix::of(subject) {
            Some((stem, ..)) => Pass::Acks(stem),
            None => Pass::Exactly(subject.into()),
        };
        let rights = [Consume, Read];
        let has_one = self.require(!self.scope(stream, &rights).is_empty(), &rights, stream);
        let topic = has_one
            .and_then(|()| self.check_address(&address))
            .and_then(|()| self.check_use(stream, name));
        Some(topic.map(|topic| GrantDecision::Pass(pass, Some(topic))))
    }

    /// Authorizes an info, delete, pause, unpin or reset request for a consumer.
    pub(super) fn authorize_consumer_request(&self, call: &Call<'_>) -> Judged {
        let stream = call.stream;
        let name = call.consumer;
        if self.scope(stream, &[Manage]).is_whole {
            return Ok(GrantDecision::Route);
        }
        let consumer = self.consumer(stream, name)?.ok_or(NO_CONSUMER)?;
        if !covers(self.grants, stream, &[Manage], consumer) {
            self.check_open(stream, name, consumer)?;
            if consumer.owner.is_none() && call.kind != Kind::ConsumerInfo {
                return Err(self.shared(stream, name));
            }
        }
        Ok(GrantDecision::Route)
    }

    fn shared(&self, stream: &str, name: &str) -> Stop {
        let user = &self.grants.user;
        refuse(format_args!(
            "the consumer {name:?} is shared, and user {user:?} has no grant to manage {stream:?}"
        ))
    }

    /// Authorizes a create request. The forwarded request is re-serialized here, so that no other
    /// server can interpret it differently.
    pub(super) fn create_consumer(&self, call: &Call<'_>, body: &[u8]) -> Judged {
        let stream = call.stream;
        let unknown_fields = if self.options.jetstream.as_ref().is_none_or(|it| it.strict) {
            UnknownFields::Refuse
        } else {
            UnknownFields::Ignore
        };
        let read = json::read::<ConsumerRequest>(body, unknown_fields);
        let mut request = read.map_err(|why| Stop::Refuse(INVALID_JSON.with(why)))?;
        let name = name_of(call, &request.config)?;
        let config = &mut request.config;
        let is_within = |rights: &[Right]| self.scope(stream, rights).covers_all(config.filters());
        let manages = is_within(&[Manage]);
        let rights = right_for(config.is_durable());
        self.require(manages || is_within(&rights), &rights, stream)?;
        self.check_outlets(stream, config)?;
        if !(manages || self.is_configured && self.has_local_jetstream()) {
            self.check_unwatched_dead_letters(stream, config)?;
        }
        let takes_work = !config.is_durable() && config.ack_policy != AckPolicy::None;
        if takes_work && !is_within(&[Consume, Manage]) && self.is_work_queue(stream)? {
            return Err(self.lacks(&[Consume], stream));
        }
        let mut is_own =
            !manages || !config.is_durable() && !config.metadata.contains_key(OWNER_KEY);
        let mut inbox = user_inbox(self.grants).qualified(config.deliver_subject.as_bytes());
        if !name.is_empty() {
            let old = self.consumer(stream, &name)?;
            // Keep the deliver subject unchanged if the existing consumer already has it.
            inbox.take_if(|_| old.is_some_and(|it| it.deliver_subject == config.deliver_subject));
            match old {
                None if request.action == Action::Update => {
                    return Err(Stop::Refuse(CONSUMER_DOES_NOT_EXIST));
                }
                None if self.scope(stream, &[Manage]).is_whole => {}
                // Force a create, since another user may create the consumer first.
                None => request.action = Action::Create,
                Some(old) if manages && covers(self.grants, stream, &[Manage], old) => {
                    if let Some(owner) = &old.owner {
                        let entry = config.metadata.entry(OWNER_KEY.to_owned());
                        entry.or_insert_with(|| owner.clone());
                        is_own = false;
                    }
                }
                Some(old) => {
                    self.check_open(stream, &name, old)?;
                    if old.owner.is_none() {
                        if request.action == Action::Update {
                            return Err(self.shared(stream, &name));
                        }
                        // Workers resend the definition, which succeeds as a create only if it
                        // changes nothing.
                        request.action = Action::Create;
                        is_own = false;
                    }
                }
            }
        }
        if let Some(inbox) = inbox {
            config.deliver_subject = String::from_utf8_lossy(&inbox).into_owned();
        }
        if is_own {
            (config.metadata).insert(OWNER_KEY.to_owned(), self.grants.user.clone());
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

    /// Checks that a consumer sends only messages that its user may read, and only to subjects that
    /// the user may send to.
    pub(super) fn check_outlets(&self, stream: &str, config: &ConsumerConfig) -> Judged<()> {
        if !config.is_worker() {
            return Err(refuse("only mirrors and sources set direct or sourcing"));
        }
        let letters = raw_dead_letter_subject(&config.metadata);
        if config.is_push() || letters.is_some() {
            let rights = [Read, Consume];
            let may_read = self.scope(stream, &rights).covers_all(config.filters());
            self.require(may_read, &rights, stream)?;
        }
        if config.is_push() {
            let to = &config.deliver_subject;
            self.check_outlet(Outlet::Reply, "deliver_subject", to.as_bytes())?;
            self.check_deliveries_to(to.as_bytes())?;
        }
        letters.map_or(Ok(()), |subject| {
            self.check_outlet(Outlet::Stored, DEAD_LETTER_KEY, subject.as_bytes())
        })
    }

    /// Checks that the user cannot read the consumer's dead letters. This applies when the stream's
    /// server would not notice that the user has lost its grant. The user could then keep reading
    /// the stream through the dead letters, so the dead letters must go to a subject that the user
    /// cannot read.
    fn check_unwatched_dead_letters(&self, stream: &str, config: &ConsumerConfig) -> Judged<()> {
        let Some(to) = raw_dead_letter_subject(&config.metadata) else {
            return Ok(());
        };
        let may_read = |it: String| !self.scope(&it, &[Read, Consume]).is_empty();
        if self.permissions.may_subscribe(to.as_bytes(), b"")
            || self.stream_storing(to)?.is_some_and(may_read)
        {
            return Err(refuse(format_args!(
                "user {:?} can read the dead letters at {to:?}, so it needs a grant to manage {stream:?}",
                self.grants.user
            )));
        }
        Ok(())
    }

    /// Checks a delivery subject that a stream may store. Another domain may run nats-server, which
    /// stores a delivery under its original subject.
    pub(super) fn check_deliveries_to(&self, subject: &[u8]) -> Judged<()> {
        if !subject.starts_with(INBOX)
            && !self.has_local_jetstream()
            && let Some(other) = self.stream_storing(&String::from_utf8_lossy(subject))?
        {
            self.require(self.scope(&other, &[Write]).is_whole, &[Write], &other)?;
        }
        Ok(())
    }

    fn stream_storing(&self, subject: &str) -> Judged<Option<String>> {
        Ok(match self.ask(Topic::StreamOf(subject.to_owned()))? {
            Some(Finding::Stream(stream)) => Some(stream.name.clone()),
            _ => stream_of_put(subject.as_bytes()),
        })
    }
}

/// The name that a request gives, in its subject or its body. Empty if the server chooses one.
fn name_of(call: &Call<'_>, config: &ConsumerConfig) -> Judged<String> {
    let in_subject = call
        .rest
        .split(|byte| *byte == b'.')
        .next()
        .unwrap_or_default();
    let in_subject = String::from_utf8_lossy(in_subject);
    let all = [call.consumer, &in_subject, &config.name, &config.durable];
    let mut names = all.into_iter().filter(|name| !name.is_empty());
    let first = names.next().unwrap_or_default();
    if names.all(|name| name == first) {
        Ok(first.to_owned())
    } else {
        Err(refuse("the request gives the consumer two names"))
    }
}
