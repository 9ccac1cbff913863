//! The parts of a link that are specific to leaf nodes: its user, its policy, its subscriptions,
//! and loop detection. *Control path.*
//!
//! A leaf node is trusted as much as a client. It has a user in one account, and is subject to that
//! user's permissions and the account's mappings and imports. See also `leaf_messages`.

use super::{LinkState, Route};
use crate::session::client::Client;
use crate::session::close::CloseReason;
use crate::session::connected_user::ConnectedUser;
use crate::session::description::ClientView;
use crate::session::failures;
use crate::session::role::{CloseInfo, Context, Handled};
use crate::session::settings::Settings;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::failures::Outcome;
use trunkline_base::ids::AccountId;
use trunkline_base::log::Level;
use trunkline_base::subject::Pattern;
use trunkline_configuration::model::{self, AccountFunctions, SubjectRules};
use trunkline_protocols::events::server_hash;
use trunkline_protocols::protocol::reply::quoted;
use trunkline_protocols::protocol::route::greeting::{RouteInfo, Rules};
use trunkline_protocols::protocol::route::{InterestOp, marks};
use trunkline_routing::auth::Permissions;
use trunkline_routing::links::{Hubs, LinkEvent, LinkKind};
use trunkline_routing::router::relay::interest_updates;
use trunkline_routing::router::{
    API_GROUP_PREFIX, LOOP_PREFIX, LeafPolicy, LinkPolicy, Router, SystemApi, link_directory,
};

/// A link that closes within this time after an `-ERR` is assumed to have closed for that error.
const ERROR_ATTRIBUTION_WINDOW: Duration = Duration::from_secs(2);
const MAX_ERROR_BYTES: usize = 1024;
/// Maximum number of permission rules accepted from another server. Every message is checked
/// against them.
const MAX_RULES: usize = 4096;

#[derive(Debug)]
pub(super) struct Leaf {
    client: Box<Client>,
    /// See [`api_group`]. Empty unless the other server is the hub.
    pub(super) api_group: Vec<u8>,
    /// The remote server subscribes to JetStream API requests in the system account.
    pub(super) serves_system_api: bool,
    /// The account's stream imports have changed since the link's import subscriptions were
    /// created.
    pub(super) has_stale_imports: bool,
    last_error: Option<RemoteError>,
}

/// An `-ERR` of the remote server.
#[derive(Debug)]
struct RemoteError {
    reason: String,
    kind: LinkErrorKind,
    received_at: MonoTime,
}

/// The cause of an error on either side of an open link. An `-ERR` carries only a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkErrorKind {
    Loop,
    PermissionsViolation,
    Other,
}

/// A subscription that a stream import makes in the exporting account.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ImportSubscription {
    exporter: AccountId,
    /// The pattern in the exporting account.
    pattern: Vec<u8>,
    queue: Vec<u8>,
    /// The pattern to which the leaf node subscribed.
    leaf_pattern: Vec<u8>,
}

impl LinkErrorKind {
    pub(super) fn parse(error: &str) -> LinkErrorKind {
        if error.contains(Hubs::LOOP_DETECTED) {
            LinkErrorKind::Loop
        } else if error.contains("Permissions Violation") {
            LinkErrorKind::PermissionsViolation
        } else {
            LinkErrorKind::Other
        }
    }

    pub(super) fn redial_delay(self) -> Duration {
        match self {
            LinkErrorKind::Loop | LinkErrorKind::PermissionsViolation => Hubs::CONFIG_ERROR_DELAY,
            LinkErrorKind::Other => Duration::ZERO,
        }
    }
}

impl Leaf {
    pub(super) fn new(client: Box<Client>) -> Leaf {
        Leaf {
            client,
            api_group: Vec::new(),
            serves_system_api: false,
            has_stale_imports: false,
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

    fn permissions(&self) -> Option<&Arc<Permissions>> {
        self.user().profile.identity.permissions.as_ref()
    }

    pub(super) fn client(&mut self) -> &mut Client {
        &mut self.client
    }

    pub(super) fn description(&self) -> ClientView<'_> {
        self.client.description()
    }

    /// The `INFO` that tells an inbound leaf node its account, permissions and size limit.
    fn login_info(&self, context: &mut Context<'_>) -> RouteInfo {
        let accounts = &context.settings.accounts;
        let mut info = RouteInfo {
            connect_info: true,
            import: None,
            export: None,
            remote_account: accounts.name(self.account()).to_owned(),
            acc_is_sys: self.account() == accounts.system(),
            trunkline_max_payload: self.user().member.rules.payload_max,
            ..self.client.leaf_info(context)
        };

        if let Some(permissions) = self.permissions() {
            // Only this server knows which responses the leaf node may publish, so send no allow
            // list if its user has response permissions.
            let rules = permissions.definition();
            let mut publish = rules.publish.clone();
            if rules.responses.is_some() {
                publish.allow = None;
            }
            info.import = Rules::from_subject_rules(&rules.subscribe);
            info.export = Rules::from_subject_rules(&publish);
        }
        info
    }

    pub(super) fn login_expiry(&self) -> (MonoTime, CloseReason) {
        self.client.login_expiry()
    }
}

impl Route {
    /// Creates the user of a dialled link, and checks the link against the others in its account.
    /// Returns the link's policy, and the time from which it counts as open.
    pub(super) fn admit_leaf(
        &mut self,
        origin: &Arc<[u8]>,
        context: &mut Context<'_>,
    ) -> Result<(LinkPolicy, MonoTime), CloseReason> {
        let name = self.info.share.pinned_account().unwrap_or_default();
        let accounts = &context.settings.accounts;
        let Some(account) = accounts.find_by_name(name.as_bytes()) else {
            context.requests.accounts_to_load.push(name.to_owned());
            let reason = format!("The account {name:?} is not loaded");
            self.abandon_dial(&reason, Duration::ZERO, context);
            return Err(CloseReason::MissingAccount);
        };

        let opened_at = self.replace_twins(account, origin, context)?;
        context.requests.changed.push(self.endpoint.id);
        if self.leaf.is_none() {
            let client = Client::for_outbound_leaf(self.endpoint.id, &self.info, account, context)?;
            self.leaf = Some(Leaf::new(client));
        }
        Ok((self.leaf_policy(context.settings), opened_at))
    }

    /// The permissions that apply to the link: those of its user or of the server that it dialled,
    /// and the remote's deny lists. `None` if everything is allowed.
    fn leaf_permissions(&self) -> Option<Arc<Permissions>> {
        let user_permissions = self.leaf.as_ref().and_then(Leaf::permissions);
        let mut rules = user_permissions
            .map(|permissions| permissions.definition().clone())
            .unwrap_or_default();
        if self.info.is_dialled {
            rules.publish = convert_rules(self.info.import.as_ref(), self.info.is_trunkline);
            rules.subscribe = convert_rules(self.info.export.as_ref(), self.info.is_trunkline);
        }

        if let Some(edge) = &self.info.edge {
            // The lists are in the configuration of the server that dialled.
            let local = self.info.share.pinned_account().unwrap_or_default();
            let (account, leaf_remote) = if self.info.is_dialled {
                (local, &*edge.remote_account)
            } else {
                (&*edge.remote_account, local)
            };
            let functions = AccountFunctions {
                leaf_remote: Some(leaf_remote),
                ..AccountFunctions::of_account(account)
            };
            // The server that dialled enforces its whole lists, however long they are.
            let max_entries = if self.info.is_dialled {
                usize::MAX
            } else {
                MAX_RULES
            };
            let resolve = |entries: &[String]| {
                let resolved = entries
                    .iter()
                    .filter_map(|entry| functions.resolve(entry).ok());
                patterns(&Vec::from_iter(resolved), max_entries)
            };
            rules.publish.deny.extend(resolve(&edge.deny_imports));
            rules.subscribe.deny.extend(resolve(&edge.deny_exports));
        }

        // Share the user's compiled permissions if nothing has changed them.
        if user_permissions.is_some_and(|permissions| *permissions.definition() == rules) {
            return user_permissions.cloned();
        }
        (rules != model::Permissions::default()).then(|| Arc::new(Permissions::new(&rules)))
    }

    fn leaf_policy(&self, settings: &Settings) -> LinkPolicy {
        let account = self.info.share.pinned_account().unwrap_or_default();
        let domain = &settings.info.domain;
        let default_domain = settings.options.default_js_domains.get(account);
        // An account with this domain as its default has no JetStream here.
        let is_served_locally =
            settings.info.jetstream && !domain.is_empty() && default_domain != Some(domain);
        let local_api = is_served_locally.then(|| format!("$JS.{domain}.API."));

        let system_api = self.system_api(settings);
        let bound_accounts = match &settings.options.leafnodes {
            Some(leafnodes) if system_api == SystemApi::Sends => {
                let remotes = leafnodes.remotes.iter();
                remotes.map(|remote| remote.account.clone()).collect()
            }
            _ => Default::default(),
        };

        LinkPolicy {
            permissions: self.leaf_permissions(),
            leaf: Some(LeafPolicy {
                user_permissions: self.leaf.as_ref().and_then(Leaf::permissions).cloned(),
                shares_jetstream: default_domain.is_some_and(String::is_empty),
                system_api,
                bound_accounts,
                local_api_prefix: local_api.unwrap_or_default().as_bytes().into(),
                is_dialled: self.info.is_dialled,
                size_limit: self.remote_size_limit(settings),
            }),
            ..settings.link_settings(&self.info).policy.clone()
        }
    }

    /// Responds to a leaf node's `CONNECT`, before any interest update.
    pub(super) fn start_leaf(&mut self, context: &mut Context<'_>) {
        let Some(leaf) = &self.leaf else {
            return;
        };
        let account = leaf.account();
        if account == context.settings.accounts.system() {
            self.check_jetstream_extension(context);
        }

        if self.info.is_dialled {
            // The `CONNECT` carried the server's limit, but the account's may be lower.
            self.send_size_limit(context.settings.payload_max, context);
        } else {
            self.send(&leaf.login_info(context).line(), context);
        }

        if self.kind == LinkKind::Hub
            && let Some(leaf) = &mut self.leaf
        {
            leaf.api_group = api_group(context.settings);
        }
        renew_implicit_interest(account, context.settings, context.router);
    }

    /// Warns if nats-server would extend JetStream over this link of the system account.
    fn check_jetstream_extension(&self, context: &mut Context<'_>) {
        let server_info = &context.settings.info;
        // A hub without JetStream may be in a cluster that has it.
        let would_extend = self.info.edge.as_ref().is_some_and(|edge| {
            edge.domain == server_info.domain && (edge.has_jetstream || self.kind == LinkKind::Hub)
        });
        if server_info.jetstream && would_extend {
            let text = "JetStream is not extended over a leaf node. To use streams on both sides, \
                        give each side its own domain";
            self.log(Level::Warn, text, context);

            let options = &context.settings.options;
            let has_extension_hint = options
                .jetstream
                .as_ref()
                .is_some_and(|jetstream| jetstream.will_extend);
            if self.kind == LinkKind::Hub && (has_extension_hint || options.may_join_domain()) {
                (context.settings.capacity.domain.matches_hub).store(true, Relaxed);
            }
        }
    }

    /// Sends a leaf node the other servers that it can dial, after the cluster has changed.
    pub(super) fn send_leaf_info_update(&self, context: &mut Context<'_>) -> bool {
        if !self.info.is_dialled
            && self.state != LinkState::Waiting
            && let Some(leaf) = &self.leaf
        {
            self.send(&leaf.client.leaf_info(context).line(), context);
            return true;
        }
        false
    }

    pub(super) fn handle_leaf_interest(
        &mut self,
        account: AccountId,
        update: InterestOp<'_>,
        context: &mut Context<'_>,
    ) -> Handled {
        let pattern_bytes = update.pattern;
        let queue = update.queue;
        let settings = context.settings;
        let is_loop_probe = pattern_bytes.starts_with(LOOP_PREFIX);
        if is_loop_probe && update.weight > 0 && pattern_bytes == loop_subject(account, settings) {
            return Err(self.reject_loop(context));
        }

        let Some(pattern) = Pattern::new(pattern_bytes) else {
            return Ok(());
        };
        if marks::may_be_marked(pattern_bytes) {
            return Ok(());
        }
        if pattern_bytes == b"$JS.API.>"
            && queue.is_empty()
            && let Some(leaf) = &mut self.leaf
        {
            leaf.serves_system_api = update.weight > 0;
        }

        if !self.may_subscribe(account, pattern, queue, context.router) {
            if update.weight > 0 {
                let failure =
                    failures::filtered_by_link(Outcome::RejectedSubscription, pattern_bytes);
                self.endpoint.record_failure(failure, context);
            }
            context.log.debug(|| {
                let text = format!("Not permitted to subscribe to {}", quoted(pattern_bytes));
                self.endpoint.log_line(&text)
            });
            return Ok(());
        }

        // The subscription limit applies to the new patterns of an inbound leaf node.
        if update.weight > 0
            && !self.info.is_dialled
            && let Some(leaf) = &self.leaf
            && let Some(max) = leaf.user().member.rules.subscriptions_max
            && self.remote_interest.direct_count() >= max
            && !self
                .remote_interest
                .has(account, pattern, queue, context.router)
        {
            self.log_ignored(Err("maximum subscriptions exceeded"), context);
            return Ok(());
        }

        let update = InterestOp {
            account: settings.accounts.name(account).as_bytes(),
            ..update
        };
        let result = self
            .remote_interest
            .handle_update(&update, Some(account), context.router);
        if result.is_ok() && !is_loop_probe {
            for import_subscription in import_subscriptions_for(account, pattern, queue, context) {
                self.record_imported(&import_subscription, update.weight, context);
            }
        }
        self.log_ignored(result, context);
        Ok(())
    }

    /// Checks a subscription against the link's policy, and charges for the check.
    fn may_subscribe(
        &self,
        account: AccountId,
        pattern: Pattern<'_>,
        queue: &[u8],
        router: &mut Router,
    ) -> bool {
        let link = router.links.get(self.endpoint.id.slot);
        let permissions = link.and_then(|link| link.policy.permissions.as_ref());
        let steps = permissions.map_or(0, |permissions| {
            let rules = &permissions.definition().subscribe;
            let entries = rules.deny.len() + rules.allow.as_ref().map_or(0, Vec::len);
            permissions.subscribe_check_cost() + entries * cost::NODE
        });

        let is_admitted =
            link.is_some_and(|link| link.policy.admits_subscription(account, pattern, queue));
        router.charge(steps);
        is_admitted
    }

    fn record_imported(
        &mut self,
        import: &ImportSubscription,
        weight: u32,
        context: &mut Context<'_>,
    ) {
        let update = InterestOp {
            origin: &import.leaf_pattern,
            account: context.settings.accounts.name(import.exporter).as_bytes(),
            pattern: &import.pattern,
            queue: &import.queue,
            weight,
        };
        let result =
            self.remote_interest
                .handle_update(&update, Some(import.exporter), context.router);
        self.log_ignored(result, context);
    }

    /// Applies the current stream imports to the link's subscriptions. New import subscriptions are
    /// added before old ones are removed.
    pub(super) fn refresh_imported(&mut self, context: &mut Context<'_>) {
        let Some(leaf) = &mut self.leaf else {
            return;
        };
        leaf.has_stale_imports = false;
        let account = leaf.account();

        // An entry with an origin was made by an import. The others are the leaf node's own.
        let mut new = BTreeMap::new();
        let mut old = Vec::new();
        for (entry, leaf_pattern, weight) in self.remote_interest.relayed().iter() {
            if !leaf_pattern.is_empty() {
                old.push(ImportSubscription {
                    exporter: entry.account,
                    pattern: entry.pattern.into(),
                    queue: entry.queue.into(),
                    leaf_pattern: leaf_pattern.into(),
                });
            } else if !entry.pattern.starts_with(LOOP_PREFIX)
                && let Some(pattern) = Pattern::new(entry.pattern)
            {
                for import in import_subscriptions_for(account, pattern, entry.queue, context) {
                    new.insert(import, weight);
                }
            }
        }

        for (import, weight) in &new {
            self.record_imported(import, *weight, context);
        }
        for import in old.iter().filter(|import| !new.contains_key(*import)) {
            self.record_imported(import, 0, context);
        }
    }

    pub(super) fn reload_leaf(
        &mut self,
        old_settings: &Settings,
        context: &mut Context<'_>,
    ) -> Handled {
        let Some(leaf) = &mut self.leaf else {
            return Ok(());
        };
        let account = leaf.account();
        let settings = context.settings;

        // A server with JetStream has dropped the hub's subscriptions for its own domain. If the
        // domain changes, reconnect to get them again.
        if self.info.is_dialled
            && old_settings.options.joined_domain != settings.options.joined_domain
        {
            return Err(CloseReason::Reconfigured);
        }

        let payload_max = leaf.user().member.rules.payload_max;
        if self.info.is_dialled {
            leaf.client.user_mut().refresh_limits(settings)
        } else {
            leaf.client.revalidate_leaf(old_settings, context)?
        }
        if self.state == LinkState::Waiting {
            return Ok(());
        }

        leaf.has_stale_imports |= !settings
            .accounts
            .has_same_stream_imports(&old_settings.accounts, account);
        let needs_import_refresh = leaf.has_stale_imports && self.state == LinkState::Open;

        self.send_size_limit(payload_max, context);
        let policy = self.leaf_policy(settings);
        if let Some(link) = context.router.links.get_mut(self.endpoint.id.slot) {
            link.policy = policy;
        }
        link_directory::publish_link(context.router, self.endpoint.id.slot);

        renew_implicit_interest(account, settings, context.router);
        if needs_import_refresh {
            self.refresh_imported(context);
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
        context.router.charge(cost::ERROR);
        let text = String::from_utf8_lossy(&text[..text.len().min(MAX_ERROR_BYTES)]);
        let reason = format!("Leafnode Error {text}");
        let kind = LinkErrorKind::parse(&reason);
        if kind == LinkErrorKind::Loop {
            self.abandon_dial(&reason, kind.redial_delay(), context);
            return Err(CloseReason::ParseError);
        }

        self.endpoint.log_rate_limited(&reason, context);
        if let Some(leaf) = &mut self.leaf {
            leaf.last_error = Some(RemoteError {
                reason,
                kind,
                received_at: context.now,
            });
        }
        Ok(())
    }

    pub(super) fn end_leaf(&mut self, ending: CloseInfo<'_>, context: &mut Context<'_>) {
        if let Some(error) = self.leaf.as_mut().and_then(|leaf| leaf.last_error.take())
            && context.now.since(error.received_at) < ERROR_ATTRIBUTION_WINDOW
        {
            self.report_rejection(error.reason, error.kind.redial_delay(), context);
        }

        if let Some(leaf) = &mut self.leaf {
            let user = leaf.client.user_mut();
            user.member.published = self.received;
            user.endpoint.round_trip = self.info.round_trip;
            user.leave(ending, context);
        }
    }

    pub(super) fn reject_loop(&self, context: &mut Context<'_>) -> CloseReason {
        let account = self.info.share.pinned_account().unwrap_or_default();
        let reason = format!(
            "{} for leafnode account={account:?}. Delaying attempt to reconnect for {}s",
            Hubs::LOOP_DETECTED,
            LinkErrorKind::Loop.redial_delay().as_secs()
        );
        self.reject(&reason, context)
    }

    /// Logs why the link is closing, and reports it to the dialling thread.
    pub(super) fn abandon_dial(
        &self,
        reason: &str,
        retry_after: Duration,
        context: &mut Context<'_>,
    ) {
        self.endpoint.log_rate_limited(reason, context);
        self.report_rejection(reason.to_owned(), retry_after, context);
    }

    fn report_rejection(&self, reason: String, retry_after: Duration, context: &mut Context<'_>) {
        let event = LinkEvent::Rejected {
            reason,
            retry_after,
        };
        self.report(event, context);
    }
}

pub(super) fn renew_implicit_interest(
    account: AccountId,
    settings: &Settings,
    router: &mut Router,
) {
    let subject = loop_subject(account, settings);
    let group = api_group(settings);
    interest_updates::refresh_implicit_interest(router, account, &subject, &group);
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

fn loop_subject(account: AccountId, settings: &Settings) -> Vec<u8> {
    let names = [&settings.info.server_id, settings.accounts.name(account)];
    [LOOP_PREFIX, names.map(server_hash).concat().as_bytes()].concat()
}

fn import_subscriptions_for(
    account: AccountId,
    pattern: Pattern<'_>,
    queue: &[u8],
    context: &mut Context<'_>,
) -> Vec<ImportSubscription> {
    let imports = context
        .settings
        .accounts
        .get(account)
        .map_or(&[][..], |config| &config.stream_imports);
    let text = pattern.as_bytes();
    context
        .router
        .charge(imports.len() * (cost::NODE + text.len() / cost::COPIED_BYTES_PER_STEP));

    imports
        .iter()
        .filter(|import| import.from != account)
        .filter_map(|import| {
            Some(ImportSubscription {
                exporter: import.from,
                pattern: import.translate_pattern(pattern)?,
                queue: queue.to_vec(),
                leaf_pattern: text.to_vec(),
            })
        })
        .collect()
}

/// The first `max` entries of a list that are plain patterns. An entry with a queue group does not
/// apply to messages.
fn patterns(entries: &[String], max: usize) -> Vec<String> {
    entries
        .iter()
        .filter(|entry| !entry.contains(' ') && Pattern::new(entry.as_bytes()).is_some())
        .take(max)
        .cloned()
        .collect()
}

/// Converts the remote server's rules. For nats-server, an entry with a queue group allows a leaf
/// node nothing, and a subscription in that group closes the link. Trunkline allows the group, and
/// checks each subscription.
fn convert_rules(rules: Option<&Rules>, allows_groups: bool) -> SubjectRules {
    let Rules { mut allow, deny } = rules.cloned().unwrap_or_default();
    if allows_groups {
        for entry in &mut allow {
            entry.truncate(entry.find(' ').unwrap_or(entry.len()));
        }
    }

    // The remote server enforces a longer list itself.
    let is_enforced_here = (1..=MAX_RULES).contains(&allow.len());
    SubjectRules {
        allow: is_enforced_here.then(|| patterns(&allow, MAX_RULES)),
        deny: patterns(&deny, MAX_RULES),
    }
}
