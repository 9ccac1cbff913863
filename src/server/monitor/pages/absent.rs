//! Pages of features that do not exist yet: well-formed and empty. They check their arguments like
//! nats-server.

use crate::monitor::context::MonitorContext;
use crate::monitor::go_json::{Time, pretty};
use crate::monitor::query::Query;
use crate::monitor::reply::{JSON, Refusal, Reply};
use serde::Serialize;
use serde_json::{Map, Value};

/// An empty list.
const NONE: [u8; 0] = [];

pub(super) fn gatewayz(context: &MonitorContext, query: &Query) -> Result<Reply, Refusal> {
    #[derive(Debug, Serialize)]
    struct Gatewayz<'a> {
        server_id: &'a str,
        now: Time,
        outbound_gateways: Map<String, Value>,
        inbound_gateways: Map<String, Value>,
    }
    query.subscriptions()?;
    query.boolean("accs")?;
    let page = Gatewayz {
        server_id: &context.server_state.info.server_id,
        now: Time(context.now()),
        outbound_gateways: Map::new(),
        inbound_gateways: Map::new(),
    };
    Ok(Reply::page(JSON, pretty(&page)))
}

pub(super) fn leafz(context: &MonitorContext, query: &Query) -> Result<Reply, Refusal> {
    #[derive(Debug, Serialize)]
    struct Leafz<'a> {
        server_id: &'a str,
        now: Time,
        leafnodes: usize,
        leafs: [u8; 0],
    }
    query.boolean("subs")?;
    let page = Leafz {
        server_id: &context.server_state.info.server_id,
        now: Time(context.now()),
        leafnodes: 0,
        leafs: NONE,
    };
    Ok(Reply::page(JSON, pretty(&page)))
}
