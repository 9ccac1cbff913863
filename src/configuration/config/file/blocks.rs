//! Dispatches each block of the configuration file, by its name in the option table, to its parser.
//!
//! *Control path.* No I/O.

use super::{
    Field, Reader, accounts, callout, cluster, default_domains, feature_flags, flow, gateway,
    jetstream, labels, leafnodes, mappings, mqtt, oidc, operators, permissions, proxies, streaming,
    tls, users, websocket,
};

pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let read = match field.row.name() {
        "accounts" => accounts::read,
        "authorization.auth_callout" => callout::read,
        "authorization.default_permissions" => permissions::of_authorization,
        "authorization.oidc" => oidc::read,
        "authorization.users" => users::of_authorization,
        "cluster" => cluster::read,
        "console" => websocket::console,
        "default_js_domain" => default_domains::read,
        "default_sentinel" => operators::sentinel,
        "feature_flags" => feature_flags::read,
        "gateway" => gateway::read,
        "http_gateway" => websocket::gateway,
        "jetstream" => jetstream::of_server,
        "leafnodes" => leafnodes::read,
        "mappings" => mappings::of_server,
        "mqtt" => mqtt::read,
        "operator" => operators::operators,
        "proxies" => proxies::read,
        "rate_limits" => flow::rate_limits,
        "resolver" => operators::resolver,
        "resolver_pinned_accounts" => operators::pinned_accounts,
        "resolver_preload" => operators::preload,
        "resolver_tls" => operators::resolver_tls,
        "server_metadata" => labels::metadata,
        "server_tags" => labels::tags,
        "slow_consumers" => flow::slow_consumers,
        "streaming" => streaming::read,
        "system_account" => accounts::system_account,
        "tls" => tls::of_clients,
        "trusted_keys" => operators::trusted_keys,
        "websocket" => websocket::read,
        _ => field.unreachable_type(),
    };
    read(reader, field);
}
