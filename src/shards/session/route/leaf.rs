//! The parts of a link that are specific to leaf nodes. *Hot path: [`Route::publish_of_leaf`].*
//!
//! A leaf node is trusted as much as a client. It has a user in one account, and its messages are
//! subject to that user's permissions and the account's mappings and imports.

use super::{Route, Stage};
use crate::session::client::Client;
use crate::session::close::CloseReason;
use crate::session::connected_user::{ConnectedUser, needs_no_stamp};
use crate::session::description::Description;
use crate::session::failures;
use crate::session::role::{Context, Ending, Handled};
use crate::session::settings::Settings;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::failures::Outcome;
use trunkline_base::ids::AccountId;
use trunkline_base::log::Level;
use trunkline_base::subject::{Mapped, Pattern};
use trunkline_configuration::config::mqtt::PRIVATE_PREFIX;
use trunkline_configuration::model::{self, SubjectRules};
use trunkline_protocols::events::server_hash;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::reply::quoted;
use trunkline_protocols::protocol::route::greeting::{RouteInfo, Rules};
use trunkline_protocols::protocol::route::parser::RouteError;
use trunkline_protocols::protocol::route::{Announced, Groups, marks};
use trunkline_protocols::protocol::sender;
use trunkline_routing::auth::Permissions;
use trunkline_routing::links::{LinkEvent, LinkKind};
use trunkline_routing::router::relay::{interest_updates, message_origin};
use trunkline_routing::router::{
    API_GROUP_PREFIX, ApiTurn, LOOP_PREFIX, LeafPolicy, LinkPolicy, Router, SystemApi,
    link_directory,
};

/// Redial delay after a configuration error, which will not be fixed within a second.
pub(super) const REDIAL_AFTER_CONFIG_ERROR: Duration = Duration::from_secs(30);
/// A link that closes within this time after an `-ERR` is assumed to have closed for that error.
const ERROR_EXPLAINS_FOR: Duration = Duration::from_secs(2);
const ERROR_BYTES_MAX: usize = 1024;
/// Maximum number of permission rules accepted from another server. Every message is checked
/// against them.
const RULES_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct Leaf {
    client: Box<Client>,
    /// See [`api_group`]. Empty unless the other server is the hub.
    api_group: Vec<u8>,
    /// The remote server subscribes to JetStream API requests in the system account.
    pub(super) answers_itself: bool,
    /// The account's stream imports have changed since the link's import subscriptions were
    /// created.
    pub(super) has_old_imported: bool,
    /// The remote server's last `-ERR`, and when it arrived.
    last_error: Option<(String, Now)>,
}

/// A subscription that a stream import makes in the exporting account: the account, the pattern
/// there, the queue group, and the pattern of the leaf node.
type ImportSubscription = (AccountId, Vec<u8>, Vec<u8>, Vec<u8>);

impl Leaf {
    pub(super) fn new(client: Box<Client>) -> Leaf {
        Leaf {
            client,
            api_group: Vec::new(),
            answers_itself: false,
            has_old_imported: false,
            last_error: None,
        }
    }

    #[inline]
    pub(super) fn user(&self) -> &ConnectedUser {
        self.client.user()
    }

    #[inline]
    pub(super) fn account(&self) -> AccountId {
        self.user().account()
    }

    pub(super) fn client(&mut self) -> &mut Client {
        &mut self.client
    }

    pub(super) fn description(&self) -> Description<'_> {
        self.client.description()
    }

    pub(super) fn ends(&self) -> (Now, CloseReason) {
        self.client.login_ends()
    }
}

impl Route {
    /// Creates the user of a dialled link, and checks the link against the others in its account.
    /// Returns the link's policy, and the time from which it counts as open.
    pub(super) fn admit_leaf(
        &mut self,
        origin: &Arc<[u8]>,
        context: &mut Context<'_>,
    ) -> Result<(LinkPolicy, Now), CloseReason> {
        let name = self.facts.share.pinned_account().unwrap_or_default();
        let accounts = &context.settings.accounts;
        let Some(account) = accounts.named(name.as_bytes()) else {
            context.requests.wanted_accounts.push(name.to_owned());
            self.give_up(
                &format!("The account {name:?} is not loaded"),
                Duration::ZERO,
                context,
            );
            return Err(CloseReason::MissingAccount);
        };
        let opened_at = self.replace_twins(account, origin, context)?;
        context.requests.changed.push(self.endpoint.id);
        if self.leaf.is_none() {
            let client = Client::of_remote(self.endpoint.id, &self.facts, account, context)?;
            self.leaf = Some(Leaf::new(client));
        }
        Ok((self.leaf_terms(context.settings), opened_at))
    }

    fn leaf_terms(&self, settings: &Settings) -> LinkPolicy {
        let granted = self
            .leaf
            .as_ref()
            .and_then(|it| it.user().profile.identity.permissions.as_ref());
        let mut written = granted.map(|own| own.written().clone()).unwrap_or_default();
        if self.facts.is_dialled {
            written.publish = rules_of(self.facts.import.as_ref(), self.facts.is_trunkline);
            written.subscribe = rules_of(self.facts.export.as_ref(), self.facts.is_trunkline);
        }
        if let Some(edge) = &self.facts.edge {
            written.publish.deny.extend(patterns(&edge.deny_imports));
            written.subscribe.deny.extend(patterns(&edge.deny_exports));
        }
        let permissions = match granted {
            Some(granted) if *granted.written() == written => Some(Arc::clone(granted)),
            _ if written == model::Permissions::default() => None,
            _ => Some(Arc::new(Permissions::new(&written))),
        };
        let account = self.facts.share.pinned_account().unwrap_or_default();
        let domain = &settings.info.domain;
        let default = settings.options.default_js_domains.get(account);
        // An account with this domain as its default has no JetStream here.
        let answers_here = settings.info.jetstream && !domain.is_empty() && default != Some(domain);
        let own_api = answers_here.then(|| format!("$JS.{domain}.API."));
        let system_api = self.system_api(settings);
        let leafnodes = settings.options.leafnodes.iter();
        let remotes = leafnodes
            .filter(|_| system_api == SystemApi::Asks)
            .flat_map(|own| &own.remotes);
        LinkPolicy {
            permissions,
            border: Some(LeafPolicy {
                shares_jetstream: default.is_some_and(String::is_empty),
                system_api,
                bound_accounts: remotes.map(|remote| remote.account.clone()).collect(),
                own_api: own_api.unwrap_or_default().as_bytes().into(),
                is_dialled: self.facts.is_dialled,
                size_limit: self.their_size_limit(settings),
            }),
            ..settings.links(&self.facts).terms.clone()
        }
    }

    /// Responds to a leaf node's `CONNECT`, before any interest update.
    pub(super) fn begin_leaf(&mut self, context: &mut Context<'_>) {
        let Some(leaf) = &self.leaf else {
            return;
        };
        let account = leaf.account();
        let accounts = &context.settings.accounts;
        let own = &context.settings.info;
        let theirs = self.facts.edge.as_ref();
        // A hub without JetStream may be in a cluster that has it.
        let would_extend = theirs.is_some_and(|edge| {
            edge.domain == own.domain && (edge.has_jetstream || self.kind == LinkKind::Hub)
        });
        if account == accounts.system() && own.jetstream && would_extend {
            let text = "JetStream is not extended over a leaf node. To use streams on both sides, \
                        give each side its own domain";
            self.log(Level::Warn, text, context);
            let options = &context.settings.options;
            let has_hint = options.jetstream.as_ref().is_some_and(|it| it.will_extend);
            if self.kind == LinkKind::Hub && (has_hint || options.may_join_domain()) {
                (context.settings.capacity.domain.is_that_of_hub).store(true, Relaxed);
            }
        }
        if !self.facts.is_dialled {
            let granted = leaf
                .user()
                .profile
                .identity
                .permissions
                .as_ref()
                .map(|it| it.written());
            // Only this server knows which responses the leaf node may publish, so send no allow
            // list if its user has response permissions.
            let publish = granted.map(|own| SubjectRules {
                allow: own
                    .publish
                    .allow
                    .clone()
                    .filter(|_| own.responses.is_none()),
                deny: own.publish.deny.clone(),
            });
            let info = RouteInfo {
                connect_info: true,
                import: granted.and_then(|own| Rules::of(&own.subscribe)),
                export: publish.as_ref().and_then(Rules::of),
                remote_account: accounts.name(account).to_owned(),
                acc_is_sys: account == accounts.system(),
                trunkline_max_payload: leaf.user().member.rules.payload_max,
                ..leaf.client.leaf_info(context)
            };
            self.send(&info.line(), context);
        }
        if let Some(leaf) = self.leaf.as_mut().filter(|_| self.kind == LinkKind::Hub) {
            leaf.api_group = api_group(context.settings);
        }
        if self.facts.is_dialled {
            // The `CONNECT` carried the server's limit, but the account's may be lower.
            self.send_size_limit(context.settings.payload_max, context);
        }
        renew_implicit_interest(account, context.settings, context.router);
    }

    /// Sends a leaf node the other servers that it can dial, after the cluster has changed.
    pub(super) fn send_leaf_info_update(&self, context: &mut Context<'_>) -> bool {
        let is_told = !self.facts.is_dialled && self.stage != Stage::Waiting;
        let leaf = self.leaf.as_ref().filter(|_| is_told);
        let info = leaf.map(|leaf| leaf.client.leaf_info(context));
        info.inspect(|info| self.send(&info.line(), context))
            .is_some()
    }

    /// Publishes a leaf node's messages. Returns how many the budget sufficed for.
    #[inline]
    pub(super) fn publish_of_leaf(
        &mut self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: Groups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        if self
            .own_size_limit()
            .is_some_and(|own| !own.admits(&uniform.first))
        {
            self.failure = Some(self.refuse(&RouteError::PayloadTooLarge.to_string(), context));
            return 1;
        }
        if self
            .leaf
            .as_ref()
            .is_some_and(|it| it.user().member.rules.stamps_sender)
        {
            return self.stamp_and_publish(account, &uniform.first, groups, context);
        }
        self.publish_in_turn(account, uniform, shared, groups, context)
    }

    /// Publishes one message from a leaf node that may not name any sender but its own user.
    #[inline(never)]
    fn stamp_and_publish(
        &mut self,
        account: AccountId,
        message: &Message<'_>,
        groups: Groups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        // These requests contain whole messages in their payloads, which cannot be stamped.
        if message.subject.starts_with(PRIVATE_PREFIX.as_bytes()) {
            let text = "A leaf node's request for MQTT sessions is dropped: with stamp_sender, its \
                        user needs allowed_connection_types: [LEAFNODE]";
            self.endpoint.log_seldom(text, context);
            self.endpoint
                .count(failures::dropped("leaf_node_not_trusted", text), context);
            context.router.counters.dropped_no_interest += 1;
            return 1;
        }
        let mut headers = message.headers().to_vec();
        let mut tail = Vec::new();
        let is_status = message.payload().is_empty() && sender::is_plain_status(&headers);
        if let Some(leaf) = self
            .leaf
            .as_ref()
            .filter(|_| !is_status && !needs_no_stamp(message))
        {
            leaf.user().stamp(&mut headers);
        }
        context
            .router
            .charge(headers.len() / price::HEADER_BYTES + message.size() / price::COPIED);
        let stamped = Message::write(
            message.subject,
            message.reply(),
            &headers,
            message.payload(),
            &mut tail,
        );
        self.publish_in_turn(
            account,
            &UniformBatch::of_one(stamped),
            None,
            groups,
            context,
        )
    }

    /// Publishes the messages, and tells the router whether the hub chose this server to handle a
    /// JetStream request.
    #[inline]
    fn publish_in_turn(
        &mut self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: Groups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        let own_group = self.leaf.as_ref().map_or(&[][..], |leaf| &leaf.api_group);
        if own_group.is_empty() {
            return self.admit_and_map(account, uniform, shared, groups, context);
        }
        let turn = if groups.names().any(|name| name == own_group) {
            ApiTurn::Own
        } else {
            ApiTurn::OfAnother
        };
        message_origin::set_api_turn(context.router, turn);
        let count = self.admit_and_map(account, uniform, shared, groups, context);
        message_origin::set_api_turn(context.router, ApiTurn::Alone);
        count
    }

    #[inline]
    fn admit_and_map(
        &mut self,
        account: AccountId,
        uniform: &UniformBatch<'_>,
        shared: Option<&Bytes>,
        groups: Groups<'_>,
        context: &mut Context<'_>,
    ) -> usize {
        let subject = uniform.first.subject;
        let link = context.router.links.get(self.endpoint.id.slot);
        let terms = link.map(|link| &link.terms);
        let permissions = terms.and_then(|terms| terms.permissions.as_ref());
        let steps = permissions.map_or(0, |permissions| permissions.publish_check_cost());
        let is_allowed = terms.is_some_and(|terms| terms.imports(account, subject));
        let border = terms.and_then(|terms| terms.border.as_ref());
        let is_for_hub = border.is_some_and(|it| it.carries(SystemApi::Answers, subject));
        context.router.charge(steps);
        let one = uniform.beginning(1);
        let uniform = match is_allowed {
            true => uniform,
            false if self.admit_response(subject, context) => &one,
            false => return 1,
        };
        if is_for_hub {
            self.take_system_request(&uniform.first, groups, context);
            return 1;
        }
        let own = context
            .settings
            .accounts
            .get(account)
            .filter(|own| !own.mappings.is_empty());
        let Some(own) = own else {
            return self.dispatch(account, uniform, shared, groups, context);
        };
        context.router.charge(own.mappings.price(subject));
        let Some(mapping) = own.mappings.find(subject) else {
            return self.dispatch(account, uniform, shared, groups, context);
        };
        // The servers of a JetStream cluster receive the requests to their domain in a queue group.
        // Each gets a copy for the mapping, and only one copy names that group.
        let is_picked_for = context.router.links.api_turn() != ApiTurn::Alone
            && is_request_to_domain(subject, &context.settings.info.domain);
        if let Mapped::To(subject) = mapping.map(subject, &mut |below| context.router.draw(below)) {
            let message = Message {
                subject: &subject,
                ..uniform.first
            };
            // The remote server cannot know the queue groups of the mapped subject.
            if groups.is_empty() && !is_picked_for {
                self.publish_mapped(account, uniform.first.subject, &message, context);
            } else {
                self.dispatch(
                    account,
                    &UniformBatch::of_one(message),
                    shared,
                    groups,
                    context,
                );
            }
        }
        1
    }

    /// Whether a message outside the permissions is an allowed response. Otherwise the message is
    /// dropped. If the leaf node was sent its permissions and so should have known them, its link
    /// is closed too.
    #[cold]
    fn admit_response(&mut self, subject: &[u8], context: &mut Context<'_>) -> bool {
        context.router.charge(price::ERROR);
        let link = context.router.links.get(self.endpoint.id.slot);
        let border = link.and_then(|link| link.terms.border.as_ref());
        let is_withheld = border.is_none_or(|border| border.withholds(subject));
        let granted = self
            .leaf
            .as_mut()
            .and_then(|leaf| leaf.client.user_mut().granted.as_mut());
        let Some(granted) = granted.filter(|_| !is_withheld) else {
            let failure = failures::filtered_by_link(Outcome::Dropped, subject);
            self.endpoint.count(failure, context);
            context.router.counters.dropped_no_interest += 1;
            return false;
        };
        if granted.admit_publish(subject, context.now) {
            return true;
        }
        let is_told = !granted.may_respond()
            && granted.permissions().written().publish.allow != Some(Vec::new());
        let text = format!("Permissions Violation for Publish to {}", quoted(subject));
        self.endpoint.count(
            failures::forbidden(Outcome::RefusedPublish, subject),
            context,
        );
        if is_told {
            self.failure = Some(self.refuse(&text, context));
        } else {
            self.endpoint.log_seldom(&text, context)
        }
        false
    }

    pub(super) fn handle_leaf_interest(
        &mut self,
        account: AccountId,
        announced: Announced<'_>,
        context: &mut Context<'_>,
    ) -> Handled {
        let text = announced.pattern;
        let queue = announced.queue;
        let settings = context.settings;
        let finds_loops = text.starts_with(LOOP_PREFIX);
        if finds_loops && announced.weight > 0 && text == loop_subject(account, settings) {
            return Err(self.refuse_loop(context));
        }
        let Some(pattern) = Pattern::new(text).filter(|_| !marks::may_be_marked(text)) else {
            return Ok(());
        };
        if let Some(leaf) = self
            .leaf
            .as_mut()
            .filter(|_| text == b"$JS.API.>" && queue.is_empty())
        {
            leaf.answers_itself = announced.weight > 0;
        }
        let link = context.router.links.get(self.endpoint.id.slot);
        let steps = link
            .and_then(|it| it.terms.permissions.as_ref())
            .map_or(0, |it| {
                let rules = &it.written().subscribe;
                let entries = rules.deny.len() + rules.allow.as_ref().map_or(0, Vec::len);
                it.subscribe_check_cost() + entries * price::NODE
            });
        let is_admitted = link.is_some_and(|link| link.terms.admits(account, pattern, queue));
        context.router.charge(steps);
        if !is_admitted {
            if announced.weight > 0 {
                let failure = failures::filtered_by_link(Outcome::RefusedSubscription, text);
                self.endpoint.count(failure, context);
            }
            context.log.debug(|| {
                self.endpoint
                    .line(&format!("Not permitted to subscribe to {}", quoted(text)))
            });
            return Ok(());
        }
        let rules = self
            .leaf
            .as_ref()
            .filter(|_| !self.facts.is_dialled)
            .map(|it| it.user().member.rules);
        let is_full = |max| self.remote_interest.own_count() >= max;
        if announced.weight > 0
            && rules
                .and_then(|rules| rules.subscriptions_max)
                .is_some_and(is_full)
            && !self
                .remote_interest
                .has(account, pattern, queue, context.router)
        {
            self.log_ignored(Err("maximum subscriptions exceeded"), context);
            return Ok(());
        }
        let announced = Announced {
            account: settings.accounts.name(account).as_bytes(),
            ..announced
        };
        let noted = self
            .remote_interest
            .note(&announced, Some(account), context.router);
        if noted.is_ok() && !finds_loops {
            for import_subscription in imported_of(account, pattern, queue, context) {
                self.note_imported(&import_subscription, announced.weight, context);
            }
        }
        self.log_ignored(noted, context);
        Ok(())
    }

    fn note_imported(
        &mut self,
        (exporter, pattern, queue, own): &ImportSubscription,
        weight: u32,
        context: &mut Context<'_>,
    ) {
        let announced = Announced {
            origin: own,
            account: context.settings.accounts.name(*exporter).as_bytes(),
            pattern,
            queue,
            weight,
        };
        let noted = self
            .remote_interest
            .note(&announced, Some(*exporter), context.router);
        self.log_ignored(noted, context);
    }

    /// Applies the current stream imports to the link's subscriptions. New import subscriptions are
    /// added before old ones are removed.
    pub(super) fn renew_imported(&mut self, context: &mut Context<'_>) {
        let Some(leaf) = &mut self.leaf else {
            return;
        };
        leaf.has_old_imported = false;
        let account = leaf.account();
        let mut new = BTreeMap::<ImportSubscription, u32>::new();
        let mut old = Vec::<ImportSubscription>::new();
        for (entry, own, weight) in self.remote_interest.relayed().iter() {
            if !own.is_empty() {
                old.push((
                    entry.account,
                    entry.pattern.into(),
                    entry.queue.into(),
                    own.into(),
                ));
            } else if let Some(pattern) =
                Pattern::new(entry.pattern).filter(|_| !entry.pattern.starts_with(LOOP_PREFIX))
            {
                let imported = imported_of(account, pattern, entry.queue, context);
                new.extend(
                    imported
                        .into_iter()
                        .map(|import_subscription| (import_subscription, weight)),
                );
            }
        }
        for (import_subscription, weight) in &new {
            self.note_imported(import_subscription, *weight, context);
        }
        for import_subscription in old
            .iter()
            .filter(|import_subscription| !new.contains_key(*import_subscription))
        {
            self.note_imported(import_subscription, 0, context);
        }
    }

    pub(super) fn reload_leaf(&mut self, before: &Settings, context: &mut Context<'_>) -> Handled {
        let Some(leaf) = &mut self.leaf else {
            return Ok(());
        };
        let account = leaf.account();
        let settings = context.settings;
        // A server with JetStream has dropped the hub's subscriptions for its own domain. If the
        // domain changes, reconnect to get them again.
        if self.facts.is_dialled && before.options.joined_domain != settings.options.joined_domain {
            return Err(CloseReason::Reconfigured);
        }
        let payload_max = leaf.user().member.rules.payload_max;
        if self.facts.is_dialled {
            leaf.client.user_mut().renew_rules(settings)
        } else {
            leaf.client.confirm_leaf(before, context)?
        }
        if self.stage == Stage::Waiting {
            return Ok(());
        }
        leaf.has_old_imported |= !settings
            .accounts
            .has_same_stream_imports(&before.accounts, account);
        let renews_imported = leaf.has_old_imported && self.stage == Stage::Open;
        self.send_size_limit(payload_max, context);
        let terms = self.leaf_terms(settings);
        if let Some(link) = context.router.links.get_mut(self.endpoint.id.slot) {
            link.terms = terms;
        }
        link_directory::share_link(context.router, self.endpoint.id.slot);
        renew_implicit_interest(account, settings, context.router);
        if renews_imported {
            self.renew_imported(context);
        }
        Ok(())
    }

    /// Handles an `-ERR`. The remote server closes the link itself, unless the error concerns a
    /// single operation, such as a subscription beyond the account's limit.
    #[cold]
    pub(super) fn handle_remote_error(
        &mut self,
        text: &[u8],
        context: &mut Context<'_>,
    ) -> Handled {
        context.router.charge(price::ERROR);
        let text = String::from_utf8_lossy(&text[..text.len().min(ERROR_BYTES_MAX)]);
        let why = format!("Leafnode Error {text}");
        if why.contains("Loop detected") {
            self.give_up(&why, REDIAL_AFTER_CONFIG_ERROR, context);
            return Err(CloseReason::ParseError);
        }
        self.endpoint.log_seldom(&why, context);
        if let Some(leaf) = &mut self.leaf {
            leaf.last_error = Some((why, context.now));
        }
        Ok(())
    }

    pub(super) fn end_leaf(&mut self, ending: Ending<'_>, context: &mut Context<'_>) {
        let error = self.leaf.as_mut().and_then(|leaf| leaf.last_error.take());
        if let Some((why, _)) = error.filter(|(_, at)| context.now.since(*at) < ERROR_EXPLAINS_FOR)
        {
            let wait = pause_after(&why);
            self.report(LinkEvent::Refused { why, wait }, context);
        }
        if let Some(leaf) = &mut self.leaf {
            let user = leaf.client.user_mut();
            user.member.published = self.received;
            user.endpoint.round_trip = self.facts.round_trip;
            user.leave(ending, context);
        }
    }

    pub(super) fn refuse_loop(&self, context: &mut Context<'_>) -> CloseReason {
        let account = self.facts.share.pinned_account().unwrap_or_default();
        let why = format!(
            "Loop detected for leafnode account={account:?}. Delaying attempt to reconnect for 30s"
        );
        self.refuse(&why, context)
    }

    /// Logs why the link is closing, and reports it to the dialling thread.
    pub(super) fn give_up(&self, why: &str, wait: Duration, context: &mut Context<'_>) {
        self.endpoint.log_seldom(why, context);
        let why = why.to_owned();
        self.report(LinkEvent::Refused { why, wait }, context);
    }
}

/// The redial delay after an error on either side.
pub(super) fn pause_after(error: &str) -> Duration {
    let is_lasting = ["Loop detected", "Permissions Violation"]
        .iter()
        .any(|one| error.contains(one));
    if is_lasting {
        REDIAL_AFTER_CONFIG_ERROR
    } else {
        Duration::ZERO
    }
}

pub(super) fn renew_implicit_interest(
    account: AccountId,
    settings: &Settings,
    router: &mut Router,
) {
    let subject = loop_subject(account, settings);
    let group = api_group(settings);
    interest_updates::renew_implicit_interest(router, account, &subject, &group);
}

/// The queue group by which a hub picks the server of this JetStream cluster that imports an API
/// request. Empty if the server is not in a JetStream cluster.
fn api_group(settings: &Settings) -> Vec<u8> {
    let name = server_hash(&settings.info.topology.cluster);
    if settings.options.is_replicated() {
        [API_GROUP_PREFIX, name.as_bytes()].concat()
    } else {
        Vec::new()
    }
}

/// Whether `subject` is an API request to `domain`, as opposed to a key or an object.
fn is_request_to_domain(subject: &[u8], domain: &str) -> bool {
    let rest = subject.strip_prefix(b"$JS.");
    let rest = rest.and_then(|rest| rest.strip_prefix(domain.as_bytes()));
    let call = rest.and_then(|rest| rest.strip_prefix(b".API."));
    call.is_some_and(|call| !call.starts_with(b"$"))
}

fn loop_subject(account: AccountId, settings: &Settings) -> Vec<u8> {
    let names = [&settings.info.server_id, settings.accounts.name(account)];
    [LOOP_PREFIX, names.map(server_hash).concat().as_bytes()].concat()
}

fn imported_of(
    account: AccountId,
    pattern: Pattern<'_>,
    queue: &[u8],
    context: &mut Context<'_>,
) -> Vec<ImportSubscription> {
    let imports = context
        .settings
        .accounts
        .get(account)
        .map_or(&[][..], |own| &own.streams);
    let text = pattern.as_bytes();
    context
        .router
        .charge(imports.len() * (price::NODE + text.len() / price::COPIED));
    let imported = imports
        .iter()
        .filter(|import| import.from != account)
        .filter_map(|import| {
            Some((
                import.from,
                import.pattern_there(pattern)?,
                queue.to_vec(),
                text.to_vec(),
            ))
        });
    imported.collect()
}

/// The entries of another server's list that are plain patterns. An entry with a queue group does
/// not apply to messages.
fn patterns(entries: &[String]) -> impl Iterator<Item = String> {
    let is_pattern =
        |entry: &&String| !entry.contains(' ') && Pattern::new(entry.as_bytes()).is_some();
    entries.iter().filter(is_pattern).take(RULES_MAX).cloned()
}

/// Converts the remote server's rules. For nats-server, an entry with a queue group allows a leaf
/// node nothing, and a subscription in that group closes the link. Trunkline allows the group, and
/// checks each subscription.
fn rules_of(rules: Option<&Rules>, allows_groups: bool) -> SubjectRules {
    let Rules { mut allow, deny } = rules.cloned().unwrap_or_default();
    for entry in allow.iter_mut().filter(|_| allows_groups) {
        entry.truncate(entry.find(' ').unwrap_or(entry.len()));
    }
    // The remote server enforces a longer list itself.
    let is_kept = (1..=RULES_MAX).contains(&allow.len());
    SubjectRules {
        allow: is_kept.then(|| patterns(&allow).collect()),
        deny: patterns(&deny).collect(),
    }
}
