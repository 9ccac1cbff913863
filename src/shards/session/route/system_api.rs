//! JetStream requests on a leaf node link of the system account. *Control path.*
//!
//! A leaf node without JetStream can send its clients' API requests over this link. Each request
//! names its account in `Nats-Request-Info`, and the account needs `jetstream: enabled` on both
//! servers. If the account has its own remote, the request applies to the hub account that the
//! remote logs in to. Otherwise it applies to the account with the same name.
//!
//! If the hub has no domain, the leaf node sets
//! `jetstream { enabled: false, extension_hint: will_extend }`. With
//! `jetstream { enabled: false, domain: hub }`, only nats-server uses this link, and Trunkline
//! addresses the domain instead. An empty `default_js_domain` on either side disables this path.
//!
//! Publishes, push deliveries and acks use their own account's link. Pulls, direct gets and
//! key-value puts get "no responders", so they need a domain. The server that the leaf node
//! connects to must run JetStream, and no server in the leaf node's cluster should.
//!
//! Invariant: a request may name its account only on such a link, and only if it has passed the
//! permissions of the link's user.

use super::Route;
use crate::session::failures;
use crate::session::role::Context;
use crate::session::settings::Settings;
use trunkline_base::budget::cost;
use trunkline_base::failures::Outcome;
use trunkline_jetstream::api::Call;
use trunkline_jetstream::errors::{CLUSTER_NOT_AVAILABLE, NOT_ENABLED_FOR_ACCOUNT};
use trunkline_jetstream::failures::from_error;
use trunkline_jetstream::stream::error_response;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::route::QueueGroups;
use trunkline_routing::links::LinkKind;
use trunkline_routing::router::SystemApi;
use trunkline_routing::services::{NamedAccount, is_for_jetstream};

impl Route {
    /// Whether this link sends JetStream requests, serves them, or does neither. As in nats-server,
    /// both sides need the same domain. If any `default_js_domain` is empty, requests use each
    /// account's own link instead.
    pub(super) fn system_api(&self, settings: &Settings) -> SystemApi {
        let (Some(leaf), Some(edge)) = (&self.leaf, &self.info.edge) else {
            return SystemApi::Closed;
        };
        let options = &settings.options;
        let is_shared = leaf.account() == settings.accounts.system()
            && edge.domain == settings.info.domain
            && !options.default_js_domains.values().any(String::is_empty);

        match self.kind {
            LinkKind::Hub if is_shared && options.asks_hub => SystemApi::Sends,
            LinkKind::Spoke if is_shared && options.jetstream.is_some() => SystemApi::Serves,
            _ => SystemApi::Closed,
        }
    }

    /// Passes a leaf node's request to the JetStream of the account that it names.
    #[cold]
    pub(super) fn handle_system_request(
        &mut self,
        message: &Message<'_>,
        groups: QueueGroups<'_>,
        context: &mut Context<'_>,
    ) {
        let settings = context.settings;
        let system = settings.accounts.system();
        let headers = message.headers();
        let steps = cost::LOOKUP + headers.len() * cost::JSON_BYTE;
        context.router.charge(steps);

        // A leaf node that is a nats-server with JetStream also executes the request itself, so
        // this server drops it.
        let is_served_remotely = self.leaf.as_ref().is_none_or(|leaf| leaf.serves_system_api);
        let call = Call::parse(message.subject);
        let is_dropped = is_served_remotely
            || !self.includes_plain_subs(groups)
            || is_for_jetstream(message.reply())
            || call.as_ref().is_some_and(Call::is_served_by_asset);

        let account_name = match NamedAccount::from_headers(headers) {
            NamedAccount::Name(account_name)
                if !is_dropped && account_name != settings.accounts.name(system) =>
            {
                account_name
            }
            NamedAccount::Name(_) | NamedAccount::None if !is_dropped => {
                let single = UniformBatch::single(*message);
                self.dispatch(system, &single, None, groups, context);
                return;
            }
            _ => {
                context.router.counters.dropped_no_interest += 1;
                if !is_served_remotely {
                    let failure = failures::filtered_by_link(Outcome::Dropped, message.subject);
                    self.endpoint.record_failure(failure, context);
                }
                return;
            }
        };

        let account = settings.accounts.find_by_name(account_name.as_bytes());
        let has_jetstream = |id| {
            let config = settings.accounts.get(id);
            config.is_some_and(|config| config.jetstream.is_some())
        };
        let is_loaded_on_demand = settings.options.trust().is_some() && !account_name.is_empty();
        if is_loaded_on_demand {
            // Request the account even if it is already loaded, so that it stays loaded.
            context.requests.accounts_to_load.push(account_name);
        }

        let router = &mut *context.router;
        let services = &mut *context.services;
        let sender = self.sender(router);
        let error = match account {
            Some(id) if has_jetstream(id) => {
                if services.request_in_account(router, id, sender, message) {
                    return;
                }
                CLUSTER_NOT_AVAILABLE
            }
            None if is_loaded_on_demand => CLUSTER_NOT_AVAILABLE,
            _ => NOT_ENABLED_FOR_ACCOUNT,
        };

        let failure =
            from_error(Outcome::RejectedRequest, &error).with_message(message.subject, b"");
        if !message.reply().is_empty()
            && let Some(call) = call
        {
            let response = error_response(&call, error);
            services.publish_server_message(router, system, message.reply(), b"", &response);
        } else {
            router.counters.dropped_no_interest += 1;
        }
        self.endpoint.record_failure(failure, context);
    }
}
