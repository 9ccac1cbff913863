//! The session of a NATS client. *Hot path: [`Client::handle_ops`].*
//!
//! The order of checks, the error texts, and which errors close a connection match nats-server
//! (`client.go`, `parser.go`).
//!
//! A client's identity, permissions and state in its account are in its [`ConnectedUser`]. The rest
//! is connection state: logging in ([`Login`]), applying new permissions ([`PendingPermissions`]),
//! waiting ([`Intake`], [`Carry`]) and pings ([`Liveness`]).
//!
//! Invariant: a client that has not logged in can neither publish nor subscribe.

mod callout;
mod flow;
mod handovers;
mod info;
mod leaf;
mod login;
mod lookups;
pub(crate) mod mqtt;
mod reload;
mod role;
mod trace;
mod unacked;

use super::carry::{self, Carry, Ingest};
use super::close::CloseReason;
use super::connected_user::ConnectedUser;
use super::description::ClientView;
use super::endpoint::Endpoint;
use super::intake::Intake;
use super::liveness::{Liveness, PingAction};
use super::role::{Context, Handled};
use super::subscriptions::Subscribe;
use super::throttle::Throttle;
use bytes::Bytes;
use login::{Login, LoginStage};
use reload::PendingPermissions;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ClientNumber, ConnectionId};
use trunkline_base::limits::UNAUTHENTICATED_BYTES_MAX;
use trunkline_base::peer_address::PeerAddress;
use trunkline_configuration::model::ConnectionType;
use trunkline_protocols::protocol::info::InfoReason;
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::op::Op;
use trunkline_protocols::protocol::parser::{self, Limits, LineCache, ParseError, Step};
use trunkline_protocols::protocol::refused;
use trunkline_protocols::protocol::reply::{self, ErrorReply};
use trunkline_protocols::protocol::route::LINE_BYTES_MAX;
use trunkline_protocols::wire::listener::TlsOffer;
use trunkline_routing::interest::{Lookahead, Scope};
use trunkline_routing::router::{PublishBatchBackoff, Traffic};

#[derive(Debug)]
pub struct Client {
    user: ConnectedUser,
    pending_permissions: Option<Box<PendingPermissions>>,
    login: Login,
    carry: Carry,
    intake: Intake,
    liveness: Liveness,
    /// When the client last published, subscribed, or sent `CONNECT`.
    active_at: MonoTime,
    /// Whether the client has sent its first `PING`, which also triggers an `INFO` with its
    /// account.
    has_pinged: bool,
    /// The listener's TLS settings, for later `INFO` updates.
    tls_offer: TlsOffer,
    /// Set while a leaf node logs in.
    leaf: Option<Box<leaf::LeafLogin>>,
    /// Set for an MQTT client.
    device: Option<Box<mqtt::Device>>,
    /// Set if the client has a rate limit.
    throttle: Option<Box<Throttle>>,
    unacked: unacked::Unacked,
    /// Since when the next message has been waiting for a stream's new leader.
    awaits_leader_since: Option<MonoTime>,
}

impl Client {
    /// Creates the client for a new connection, whose outbox is already open.
    pub(super) fn new(
        id: ConnectionId,
        number: ClientNumber,
        address: PeerAddress,
        kind: ConnectionType,
        context: &mut Context<'_>,
    ) -> Client {
        let now = context.now;
        let settings = context.settings;
        let endpoint = Endpoint {
            kind,
            ..Endpoint::new(id, number, address, now)
        };
        let client = Client {
            user: ConnectedUser::new(endpoint, settings),
            pending_permissions: None,
            login: Login::new(settings.directory(kind)),
            carry: Carry::default(),
            intake: Intake::default(),
            liveness: Liveness::new(now),
            active_at: now,
            has_pinged: false,
            tls_offer: TlsOffer::NONE,
            leaf: None,
            device: kind.is_mqtt().then(|| mqtt::Device::new(now)),
            throttle: None,
            unacked: unacked::Unacked::default(),
            awaits_leader_since: None,
        };

        if kind.public_type() != ConnectionType::Websocket && !kind.is_leaf() {
            client.log_connection_created(context);
        }
        client
    }

    fn log_connection_created(&self, context: &mut Context<'_>) {
        let text = "Client connection created";
        context.log.debug(|| self.user.endpoint.log_line(text));
    }

    pub(super) fn description(&self) -> ClientView<'_> {
        ClientView {
            user: &self.user,
            intake: &self.intake,
            liveness: &self.liveness,
            active_at: &self.active_at,
            link: None,
        }
    }

    /// Starts the session and its timers. As in nats-server, the connection's age is that of its
    /// socket. `CONNECT` may arrive with the end of the TLS handshake, so measuring from the start
    /// of the session would not give a round-trip time.
    pub(super) fn start(&mut self, context: &mut Context<'_>) {
        self.active_at = context.now;
        self.refresh_flow_rules(context);

        if self.login.stage == LoginStage::Unauthorized {
            let timeout = context.settings.auth_timeout(self.user.endpoint.kind);
            let deadline = context.now.after(timeout);
            self.login.deadline = Some(deadline);
        }
        let interval = context.settings.ping_interval(self.user.endpoint.kind);
        match &mut self.device {
            Some(device) => device.start(context.now, self.login.deadline),
            None => self.liveness.open(context.now, interval),
        }
    }

    #[inline]
    fn handle_ops(
        &mut self,
        bytes: &[u8],
        shared_buf: Option<&Bytes>,
        context: &mut Context<'_>,
        published: &mut Traffic,
    ) -> Result<usize, CloseReason> {
        let mut limits = self.parse_limits(context);
        let mut line_cache = LineCache::default();
        let mut lookahead = Lookahead::default();
        let mut backoff = PublishBatchBackoff::default();
        let mut consumed = 0;
        let mut allows_uniform_batches =
            shared_buf.is_none() && self.allows_uniform_batches(context);
        let needs_per_message_check = self.needs_per_message_check(context);
        self.user.expire_passes(context);

        while consumed < bytes.len() {
            let rest = &bytes[consumed..];
            // `CONNECT` is the only operation that starts with a `C`.
            if self.login.stage == LoginStage::Unauthorized && !rest[0].eq_ignore_ascii_case(&b'c')
            {
                self.login_without_connect(rest[0], context)?;
                if !self.intake.is_open() {
                    break;
                }
                limits = self.parse_limits(context);
            }

            // The fast path: canonical messages, grouped if they differ only in their payloads.
            if let Some((uniform, len)) =
                parser::next_uniform(rest, &limits, &mut line_cache, allows_uniform_batches)
            {
                // Try to route the following messages as one publish batch.
                if backoff.is_due(&uniform, consumed, len, bytes.len())
                    && allows_uniform_batches
                    && !needs_per_message_check
                {
                    let batch =
                        self.user
                            .publish_batch(rest, uniform.first.subject, limits, context);
                    backoff.record_attempt(&batch, consumed, len);
                    published.add(batch.traffic);
                    consumed += batch.len;
                    if batch.len > 0 {
                        if context.router.is_spent() {
                            break;
                        }
                        continue;
                    }
                }

                if (needs_per_message_check || self.user.may_need_lookup(&uniform.first))
                    && self.waits_for_jetstream(&uniform.first, needs_per_message_check, context)
                {
                    break;
                }

                let shared = shared_buf.map(|shared_buf| shared_buf.slice_ref(uniform.first.tail));
                if context.log.trace {
                    trace::publish(&self.user.endpoint, "PUB", &uniform.first, context);
                }
                published.count_many(uniform.count, uniform.first.size());
                lookahead.next_hint(&mut self.user.member.cache_hint);
                self.user.publish(&uniform, shared.as_ref(), context);
                consumed += len;
                context.router.charge(uniform.count * cost::OPERATION);
                if context.router.is_spent() {
                    consumed -= uncount_deferred(&uniform, len, context, published);
                    break;
                }

                let scope = Scope::published(self.user.account());
                let subjects = || {
                    parser::subjects(&bytes[consumed..], &limits).map(|subject| (scope, subject))
                };
                lookahead.prefetch(
                    &context.router.interest,
                    self.user.member.cache_hint,
                    subjects,
                );
                continue;
            }

            match parser::parse_other(rest, &limits) {
                Ok(Step::Op(Op::Connect(_), _)) if self.must_unsubscribe_first(context) => break,
                Ok(Step::Op(op, _))
                    if (needs_per_message_check || self.user.granted.is_some())
                        && self.op_must_wait(&op, context) =>
                {
                    break;
                }
                Ok(Step::Op(op, len)) => {
                    self.handle_op(op, context, published)?;
                    limits = self.parse_limits(context);
                    allows_uniform_batches =
                        shared_buf.is_none() && self.allows_uniform_batches(context);
                    line_cache = LineCache::default();
                    consumed += len;
                    if !self.intake.is_open() || context.router.is_spent() {
                        break;
                    }
                }
                Ok(Step::Incomplete(needed_len)) => {
                    self.carry.set_needed_len(needed_len);
                    break;
                }
                Err(error) => {
                    if matches!(error, ParseError::PayloadTooLarge { .. }) {
                        self.user.trace_oversized(rest, context);
                    }
                    return Err(self.reject_operation(error, rest, consumed, context));
                }
            }
        }
        Ok(consumed)
    }

    /// Whether messages may be handled in uniform batches, which requires that nothing is sent or
    /// logged per message.
    fn allows_uniform_batches(&self, context: &Context<'_>) -> bool {
        let options = &self.user.profile.options;
        !options.verbose && !context.log.trace
    }

    fn parse_limits(&self, context: &Context<'_>) -> Limits {
        let rules = &self.user.member.rules;
        Limits {
            control_line: match self.leaf {
                Some(_) => LINE_BYTES_MAX,
                None if self.login.stage == LoginStage::Unauthorized => {
                    self.connect_line_max(context)
                }
                None => context.settings.control_line_max,
            },
            payload: rules.payload_max,
            headers: self.user.supports_headers(context.settings),
        }
    }

    #[inline(never)]
    fn handle_op(
        &mut self,
        op: Op<'_>,
        context: &mut Context<'_>,
        published: &mut Traffic,
    ) -> Handled {
        trace::operation(&self.user.endpoint, &op, context);
        context.router.charge(op_cost(&op));

        match op {
            Op::Publish(message) => {
                published.count(message.size());
                self.user
                    .publish(&UniformBatch::single(message), None, context);
            }
            Op::PublishNonCanonical(loose) => {
                let mut scratch = Vec::new();
                let message = loose.canonicalize_tail(&mut scratch);
                published.count(message.size());
                self.user
                    .publish(&UniformBatch::single(message), None, context);
            }
            Op::Subscribe {
                subject,
                queue,
                sid,
            } => {
                self.active_at = context.now;
                let subscribe = Subscribe {
                    subject,
                    queue,
                    sid,
                };
                self.user.subscribe(subscribe, context);
            }
            Op::Unsubscribe { sid, max } => {
                self.active_at = context.now;
                if self.user.profile.options.verbose {
                    self.user.endpoint.send(reply::OK, context);
                }
                let traced = Some(&self.user.endpoint);
                let subscriptions = &mut self.user.member.subscriptions;
                subscriptions.end_after(sid, max, traced, context);
            }
            Op::Connect(json) => return self.handle_connect(json, context),
            Op::Ping => self.handle_ping(context),
            Op::Pong => {
                let measured_rtt = self.liveness.handle_pong(context.now);
                let round_trip = &mut self.user.endpoint.round_trip;
                *round_trip = measured_rtt.unwrap_or(*round_trip);
            }
            Op::Ok => {}
            Op::Err(text) => {
                let text = format!("Client Error {}", String::from_utf8_lossy(text));
                self.user.log_error(&text, context);
                return Err(CloseReason::ParseError);
            }
            Op::Info(json) if self.is_leaf() => return self.handle_leaf_info(json, context),
            Op::Info(json) => {
                if serde_json::from_slice::<serde_json::Map<_, _>>(json).is_err() {
                    // nats-server logs Go's error here.
                    let text = format!("invalid INFO: {}", refused::snippet(json, 0, json.len()));
                    self.user.log_error(&text, context);
                    return Err(CloseReason::ProtocolViolation);
                }
            }
        }
        Ok(())
    }

    /// Logs the error in the operation at the start of `bytes`, and reports it to the client where
    /// nats-server does. `offset` bytes of the same read preceded the operation.
    #[cold]
    fn reject_operation(
        &self,
        error: ParseError,
        bytes: &[u8],
        offset: usize,
        context: &mut Context<'_>,
    ) -> CloseReason {
        if context.log.trace
            && let Some(line) = refused::trace_line(error, bytes)
        {
            let text = format!("<<- [{line}]");
            context.log.trace(|| self.user.endpoint.log_line(&text));
        }

        let reason = match error {
            ParseError::UnknownOperation | ParseError::MissingLineEnd { .. } => {
                let error = ErrorReply::UnknownOperation;
                self.user.endpoint.send_error(&error, context);
                CloseReason::ProtocolViolation
            }
            ParseError::ControlLineTooLong => CloseReason::MaximumControlLineExceeded,
            ParseError::BadArguments(_) | ParseError::HeadersNotSupported => {
                CloseReason::ProtocolViolation
            }
            ParseError::PayloadTooLarge { .. } => CloseReason::MaximumPayloadExceeded,
        };

        let text = refused::describe(error, bytes, offset);
        self.user.log_error(&text, context);
        reason
    }

    fn handle_ping(&mut self, context: &mut Context<'_>) {
        self.user.endpoint.send(reply::PONG, context);
        if self.login.stage == LoginStage::Connected && !self.has_pinged {
            self.has_pinged = true;
            if self.user.profile.options.protocol >= 1 {
                let info = &context.settings.info;
                self.send_info_update(info, InfoReason::Connected, context);
            }
        }
    }

    fn handle_ping_timer(&mut self, context: &mut Context<'_>) -> Handled {
        let line = |text| self.user.endpoint.log_line(text);
        context.log.debug(|| line("Client Ping Timer"));

        let now = context.now;
        let interval = context.settings.ping_interval(self.user.endpoint.kind);
        let max_pings_out = context.settings.options.ping_max;
        let is_rate_limited = self
            .throttle
            .as_ref()
            .is_some_and(|throttle| throttle.is_waiting());
        let is_waiting = self.intake.is_checking() || self.intake.is_awaiting_lookup();
        if is_waiting || self.intake.is_throttled() || is_rate_limited {
            // Send no `PING` while the client's input is not being handled: the client must get the
            // `PONG` for its own first `PING` before it gets a `PING`. Checks, throttling and rate
            // limit waits all end by themselves.
            self.liveness.postpone_ping(now, interval);
            return Ok(());
        }

        let ping = self
            .liveness
            .next_ping(self.active_at, now, interval, max_pings_out);
        match ping {
            PingAction::Skip => {}
            PingAction::Send => self.user.endpoint.send(reply::PING, context),
            PingAction::GiveUp => {
                let text = "Stale Client Connection - Closing";
                context.log.debug(|| line(text));
                return Err(CloseReason::StaleConnection);
            }
        }
        Ok(())
    }

    /// Ends a pause, and handles the buffered input. If the budget does not suffice, the session
    /// falls behind.
    fn resume_input(&mut self, context: &mut Context<'_>) -> Handled {
        if self.is_admitted_leaf()
            || !self.intake.resume()
            || !self.apply_pending_permissions(context)
        {
            return Ok(());
        }

        if self.device.is_some() {
            return self.resume_packets(context);
        }
        if !carry::ingest_buffered(self, context)? {
            self.intake.fall_behind();
        }
        self.intake.hangup_reason().map_or(Ok(()), Err)
    }
}

impl Ingest for Client {
    fn carry(&mut self) -> &mut Carry {
        &mut self.carry
    }

    #[inline]
    fn is_open(&self) -> bool {
        self.intake.is_open()
    }

    fn handle_operations(
        &mut self,
        bytes: &[u8],
        shared_buf: Option<&Bytes>,
        context: &mut Context<'_>,
    ) -> Result<usize, CloseReason> {
        // Count locally and add once. Updating the counters per message would add two dependent
        // memory operations.
        let mut published = Traffic::default();

        let cut = match self.throttle {
            Some(_) => self.find_cut(bytes, context),
            None => None,
        };
        let bytes = cut.map_or(bytes, |cut| &bytes[..cut.offset]);
        let consumed = self.handle_ops(bytes, shared_buf, context, &mut published);

        if self.throttle.is_some() {
            let reached_cut = cut.filter(|cut| consumed == Ok(cut.offset));
            self.record_published(published.messages, reached_cut, context);
        }

        if published.messages > 0 {
            self.active_at = context.now;
        }
        self.user.member.published.add(published);
        context.router.counters.published.add(published);
        consumed
    }

    /// Buffers input during a pause. Reading from the socket is paused too, so little accumulates
    /// here.
    #[cold]
    fn buffer_while_paused(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Handled {
        if self.intake.is_checking() && self.carry.len() + bytes.len() > UNAUTHENTICATED_BYTES_MAX {
            let text = "Too much data before the password was checked";
            self.user.log_error(text, context);
            return Err(CloseReason::ProtocolViolation);
        }
        self.carry.buffer_all(bytes);
        Ok(())
    }
}

/// Undoes the counting of the trailing messages of a uniform batch that exceeded the budget.
/// Returns their length in bytes.
#[cold]
fn uncount_deferred(
    uniform: &UniformBatch<'_>,
    len: usize,
    context: &mut Context<'_>,
    published: &mut Traffic,
) -> usize {
    let deferred = context.router.take_deferred();
    published.subtract(deferred, uniform.first.size());
    len / uniform.count * deferred
}

/// The base cost of an operation, excluding the work that it triggers.
pub(super) fn op_cost(op: &Op<'_>) -> usize {
    match op {
        Op::Connect(_) => cost::CONNECT,
        Op::Publish(_) | Op::PublishNonCanonical(_) => cost::OPERATION,
        // The sid is looked up, even if nothing changes.
        Op::Subscribe { .. } | Op::Unsubscribe { .. } => cost::LOOKUP,
        Op::Ping | Op::Pong | Op::Ok | Op::Err(_) | Op::Info(_) => cost::OPERATION,
    }
}
