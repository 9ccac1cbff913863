//! The home of an account's streams on one shard, as a session: it subscribes and publishes in the
//! account like a client. *Hot path* for the messages of streams.
//!
//! It has no socket. The shard takes the messages for it out of its outbox ([`Role::take_in`]), and
//! lets it go on like a session that is behind ([`Role::resume`]). It reads them on the budget of
//! the turn. While it is behind, its outbox fills up, and slows those who send to it.
//!
//! It is no client: it has no limits, no pings and no row in the monitor, and lame duck mode does
//! not close it. A slow receiver of its messages pauses it, as any publisher.
//!
//! If a reload takes JetStream from the account, the home rests: it ends its subscriptions, and
//! keeps its streams. With another reload it goes on where it was.
//!
//! Invariant: subscriptions begin before messages leave. So an answer to a request never overtakes
//! what the request has caused.

mod traced;

use super::close::CloseReason;
use super::endpoint::Endpoint;
use super::intake::Intake;
use super::role::{Context, Ending, FileDone, FileWork, Handled, Role};
use super::settings::Settings;
use super::subscriptions::{Subscribe, Subscriptions};
use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;
use trunkline_configuration::base::budget::price;
use trunkline_configuration::base::clock::Now;
use trunkline_configuration::base::ids::{AccountId, ClientNumber, ConnectionId};
use trunkline_configuration::base::log::Level;
use trunkline_configuration::base::peer_address::PeerAddress;
use trunkline_configuration::model::JetstreamLimits;
use trunkline_configuration::subject::Subject;
use trunkline_jetstream::api::Server;
use trunkline_jetstream::catalog::Claimed;
use trunkline_jetstream::consumer::{Interest, Moment};
use trunkline_jetstream::home::{Home, Inherited, InterestChange, InterestId, Letter, Purging};
use trunkline_jetstream::stream::Publication;
use trunkline_protocols::protocol::dialect::Dialect;
use trunkline_protocols::protocol::dialect::client::{Delivered, Deliveries};
use trunkline_protocols::protocol::message::Message;
use trunkline_routing::interest::{Memo, Scope, SubscriptionId};
use trunkline_routing::router::{Batch, Published, Publisher, Router, Sender};
use trunkline_routing::services::is_for_jetstream;
use trunkline_routing::tracing::StreamTicket;

/// No connection from outside has this number.
const NUMBER: ClientNumber = ClientNumber(0);
const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The streams of one account.
#[derive(Debug)]
pub struct AccountHome {
    endpoint: Endpoint,
    account: AccountId,
    home: Home,
    subscriptions: Subscriptions,
    intake: Intake,
    arrived: Option<Arrived>,
    /// Where the answer for its last subject was found.
    memo: Memo,
    /// For writing a message.
    tail: Vec<u8>,
    /// Letters of other shards, each with the mark of the messages that came before it.
    letters: VecDeque<(u64, Letter)>,
    /// Bytes that it has read from its outbox, ever.
    bytes_read: u64,
    /// The deadline that the shard knows.
    wakes_at: Now,
    /// While the home rests: the subscriptions that it had.
    resting: Option<Vec<Ended>>,
}

/// Messages from its outbox that it has not read to the end.
#[derive(Debug)]
struct Arrived {
    batch: Batch,
    bytes_read: usize,
}

/// A subscription that begins again when the home does.
#[derive(Debug)]
struct Ended {
    sid: Box<[u8]>,
    pattern: Box<[u8]>,
}

/// The clients of the account, for its consumers.
struct Clients<'a> {
    router: &'a mut Router,
    account: AccountId,
}

impl Interest for Clients<'_> {
    fn exists(&mut self, subject: &[u8]) -> bool {
        self.router
            .charge(price::NODE + subject.len() / price::SUBJECT_BYTES);
        self.router.is_wanted(self.account, subject)
    }

    fn has_receiver(&mut self, subject: &[u8], group: &[u8]) -> bool {
        let scope = Scope::published(self.account);
        !is_own(subject)
            && self
                .router
                .has_subscription(self.account, subject, group.is_empty())
            && (group.is_empty() || self.router.is_heard_in_group(scope, subject, group))
    }
}

impl AccountHome {
    /// The home in `account`. Its outbox is open. It begins with its first [`Role::resume`].
    pub(super) fn new(
        id: ConnectionId,
        account: AccountId,
        home: Home,
        context: &mut Context<'_>,
    ) -> AccountHome {
        let outboxes = &mut context.router.outboxes;
        outboxes.set_dialect(id.slot, Dialect::Internal);
        outboxes.read_here(id.slot);
        let mut intake = Intake::default();
        intake.fall_behind();
        AccountHome {
            endpoint: Endpoint::new(id, NUMBER, PeerAddress::Network(NOWHERE), context.now),
            account,
            home,
            subscriptions: Subscriptions::new(),
            intake,
            arrived: None,
            memo: Memo::default(),
            tail: Vec::new(),
            letters: VecDeque::new(),
            bytes_read: 0,
            wakes_at: Now::NEVER,
            resting: None,
        }
    }

    /// Takes in a stream that was there before a restart.
    ///
    /// # Errors
    /// If the stream cannot be used, with the reason.
    pub fn inherit(
        &mut self,
        inherited: Inherited,
        context: &Context<'_>,
    ) -> Result<Claimed, &'static str> {
        self.intake.fall_behind();
        self.home.inherit(inherited, moment(context))
    }

    /// Takes a letter from another shard. It is read after the messages that have come before it.
    pub fn take_letter(&mut self, letter: Letter, context: &Context<'_>) {
        let waiting = context.router.outboxes.pending(self.endpoint.id.slot);
        self.letters
            .push_back((self.bytes_read + waiting as u64, letter));
        self.intake.fall_behind();
    }

    /// Reads the letters that are due, as far as the budget allows.
    fn read_letters(&mut self, context: &mut Context<'_>) {
        while let Some((mark, _)) = self.letters.front()
            && *mark <= self.bytes_read
            && let Some((_, letter)) = self.letters.pop_front()
        {
            let time = moment(context);
            let mut clients = Clients {
                router: context.router,
                account: self.account,
            };
            self.home.take_letter(letter, time, &mut clients);
            let steps = price::STREAM_REQUEST + self.home.take_steps();
            context.router.charge(steps);
            if context.router.is_spent() {
                self.intake.fall_behind();
                context.requests.changed.push(self.endpoint.id);
                return;
            }
        }
    }

    fn send_letters(&mut self, context: &mut Context<'_>) {
        while let Some((to, letter)) = self.home.next_letter() {
            context.router.charge(price::OPERATION);
            let lanes = &mut context.router.lanes;
            lanes.send_letter(to, self.account, Box::new(letter));
        }
    }

    pub(super) fn streams(&self) -> &Home {
        &self.home
    }

    /// The server is about to stop: clients whose pull requests wait are told.
    pub fn shut_down(&mut self, context: &mut Context<'_>) {
        if self.resting.is_none() {
            let time = moment(context);
            let mut clients = Clients {
                router: context.router,
                account: self.account,
            };
            self.home.shut_down(time, &mut clients);
            self.speak(context);
            self.intake.fall_behind();
        }
    }

    /// Does the next step of deleting all streams, also while the home rests.
    pub fn purge_some(&mut self, context: &mut Context<'_>) -> Purging {
        let time = moment(context);
        let mut clients = Clients {
            router: context.router,
            account: self.account,
        };
        let purging = self.home.purge_some(time, &mut clients);
        self.intake.fall_behind();
        purging
    }

    /// Reads messages that have arrived, as far as the budget allows.
    fn read_some(&mut self, context: &mut Context<'_>) {
        let Some(Arrived { batch, bytes_read }) = self.arrived.take() else {
            return;
        };
        let slot = self.endpoint.id.slot;
        if let Some(bytes) = self.read_part(&batch, bytes_read, context) {
            context.router.outboxes.sent(slot, bytes);
            self.bytes_read += bytes as u64;
            let bytes_read = bytes_read + bytes;
            self.arrived = Some(Arrived { batch, bytes_read });
            self.intake.fall_behind();
            context.requests.changed.push(self.endpoint.id);
        } else {
            let rest = batch.len() - bytes_read;
            context.router.outboxes.sent(slot, rest);
            self.bytes_read += rest as u64;
            context.router.outboxes.finished(slot, batch);
        }
    }

    /// Reads at least one message. Says how many bytes it has read, or `None` if these were all.
    fn read_part(
        &mut self,
        batch: &Batch,
        from: usize,
        context: &mut Context<'_>,
    ) -> Option<usize> {
        let time = moment(context);
        let mut messages = Deliveries::new(batch.slices(from));
        loop {
            self.read(&messages.next()?, time, context);
            if context.router.is_spent() {
                return Some(messages.bytes_read());
            }
        }
    }

    fn read(&mut self, message: &Delivered<'_>, time: Moment, context: &mut Context<'_>) {
        let price = match message.subject.starts_with(b"$JS.API.") {
            true => price::STREAM_REQUEST,
            false => price::STORED,
        };
        let size = message.headers.len() + message.payload.len();
        context.router.charge(price + size / price::COPIED);
        if StreamTicket::is_behind(message.sid) {
            return self.read_traced(message, time, context);
        }
        let digits = message.sid.iter();
        let id = digits.fold(0, |id, digit| id * 10 + u64::from(digit.wrapping_sub(b'0')));
        let Some(subject) = Subject::new(message.subject) else {
            return;
        };
        let publication = Publication {
            subject,
            reply: message.reply,
            headers: message.headers,
            payload: message.payload,
        };
        let mut clients = Clients {
            router: context.router,
            account: self.account,
        };
        self.home
            .take(InterestId(id), &publication, time, &mut clients);
        context.router.charge(self.home.take_steps());
    }

    /// Lets the streams work, as far as the budget and the lanes allow.
    fn work(&mut self, context: &mut Context<'_>) {
        if self.resting.is_some() {
            // A purge of the account goes on.
            self.send_letters(context);
            return self.give_out_files(context);
        }
        let time = moment(context);
        loop {
            context.router.charge(price::LOOK_UP);
            let mut clients = Clients {
                router: context.router,
                account: self.account,
            };
            self.home.run(time, &mut clients);
            self.speak(context);
            context.router.charge(self.home.take_steps());
            if self.home.next_time() > context.now {
                break;
            }
            if context.router.is_spent() || context.router.lanes.is_congested() {
                self.intake.fall_behind();
                context.requests.changed.push(self.endpoint.id);
                break;
            }
        }
        self.give_out_files(context);
        // To wake too early does no harm. A new timer for each message would.
        let wakes_at = self.home.next_time();
        if self.intake.is_open() && wakes_at < self.wakes_at {
            self.wakes_at = wakes_at;
            context.requests.changed.push(self.endpoint.id);
        }
    }

    /// Begins and ends subscriptions, then sends what the streams have to say.
    fn speak(&mut self, context: &mut Context<'_>) {
        while let Some(trouble) = self.home.next_trouble() {
            context.log.add(Level::Error, trouble);
        }
        while let Some(line) = self.home.next_warning() {
            context
                .log
                .add_seldom(context.now, Level::Warn, &line, line.clone());
        }
        while let Some(change) = self.home.next_interest() {
            self.change_interest(&change, context);
        }
        self.send_letters(context);
        while let Some(outgoing) = self.home.next_message() {
            let (own, to) = ((self.account, self.endpoint.id.slot), outgoing.to);
            let services = &mut *context.services;
            if is_own(to) || services.takes_refusal(context.router, own, to, outgoing.headers) {
                self.home.undelivered();
                continue;
            }
            let (reply, headers, payload) = (outgoing.reply, outgoing.headers, outgoing.payload);
            self.tail.clear();
            let message = Message::write(outgoing.to, reply, headers, payload, &mut self.tail);
            context
                .router
                .charge(price::OPERATION + message.tail.len() / price::COPIED);
            let sender = Sender::new(context.router.lanes.shard(), self.endpoint.id);
            let publisher = Publisher {
                sender,
                scope: Scope::published(self.account),
                echo: true,
                memo: &mut self.memo,
            };
            let (router, shown) = (&mut *context.router, outgoing.shown);
            let is_delivered = match router.publish_unasked(publisher, message, shown) {
                Published::Delivered => true,
                Published::Undelivered => false,
                Published::Imported => {
                    let services = &mut context.services;
                    services.publish_shown(router, self.account, sender, &message, shown)
                }
            };
            if !is_delivered {
                self.home.undelivered();
            }
        }
    }

    fn change_interest(&mut self, change: &InterestChange, context: &mut Context<'_>) {
        match change {
            InterestChange::Add { id, pattern } => {
                let sid = id.0.to_string();
                self.subscribe(sid.as_bytes(), pattern.as_bytes(), context);
            }
            InterestChange::Remove { id } => {
                let sid = id.0.to_string();
                self.subscriptions
                    .end_after(sid.as_bytes(), None, None, context);
            }
        }
    }

    fn subscribe(&mut self, sid: &[u8], pattern: &[u8], context: &mut Context<'_>) {
        let subscribe = Subscribe {
            subject: pattern,
            queue: b"",
            sid,
        };
        let slot = self.endpoint.id.slot;
        let added = self
            .subscriptions
            .add(self.account, slot, subscribe, context.router);
        if let Err(error) = added {
            let account = context.settings.accounts.name(self.account);
            let pattern = String::from_utf8_lossy(pattern);
            let error = error.text();
            let text = format!(
                "JetStream of account {account:?} cannot subscribe to {pattern:?}: {error}"
            );
            context.log.add(Level::Error, text);
        }
    }

    fn give_out_files(&mut self, context: &mut Context<'_>) {
        while let Some((stream, order)) = self.home.next_order() {
            context.requests.files.push(FileWork {
                home: self.endpoint.id,
                stream,
                order,
            });
        }
    }
}

/// Whether a home takes the subject for a request, an ack or an answer to flow control. It says
/// nothing there.
fn is_own(subject: &[u8]) -> bool {
    is_for_jetstream(subject) || subject.starts_with(b"$JS.FC.")
}

impl Role for AccountHome {
    fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    fn endpoint_mut(&mut self) -> &mut Endpoint {
        &mut self.endpoint
    }

    fn account(&self) -> AccountId {
        self.account
    }

    /// It has no peer that could send bytes.
    fn receive(&mut self, bytes: &[u8], _context: &mut Context<'_>) -> Result<usize, CloseReason> {
        Ok(bytes.len())
    }

    fn take_in(&mut self, batch: Batch, context: &mut Context<'_>) -> Handled {
        self.arrived = Some(Arrived {
            batch,
            bytes_read: 0,
        });
        self.read_some(context);
        self.intake.fall_behind();
        Ok(())
    }

    fn serve_account(
        &mut self,
        terms: Option<(JetstreamLimits, Rc<Server>)>,
        context: &mut Context<'_>,
    ) {
        let is_wanted = terms.is_some();
        if let Some((limits, server)) = terms {
            self.home.set_limits(limits, &server);
        }
        match (is_wanted, self.resting.take()) {
            (true, Some(subscriptions)) => {
                for Ended { sid, pattern } in subscriptions {
                    self.subscribe(&sid, &pattern, context);
                }
            }
            (false, None) => {
                let interest = context.router.interest();
                let known = self.subscriptions.ids().map(|id| Ended {
                    sid: interest.subscription(id).sid.as_slice().into(),
                    pattern: interest.wish_of(id).1.into(),
                });
                self.resting = Some(known.collect());
                while !self.end_subscriptions(context) {}
            }
            (_, resting) => self.resting = resting,
        }
        self.intake.fall_behind();
    }

    fn clients_changed(&mut self) {
        self.home.look_for_receivers();
        self.intake.fall_behind();
    }

    fn stop(&mut self, context: &mut Context<'_>) {
        self.home.stop();
        self.intake.fall_behind();
        self.give_out_files(context);
    }

    fn file_done(&mut self, done: FileDone, _context: &mut Context<'_>) -> Handled {
        self.home.file_done(done.stream, done.ticket, done.result);
        self.intake.fall_behind();
        Ok(())
    }

    fn deadline(&self) -> Now {
        self.wakes_at
    }

    fn tick(&mut self, context: &mut Context<'_>) -> Handled {
        self.wakes_at = Now::NEVER;
        if self.intake.is_open() {
            self.work(context);
        }
        Ok(())
    }

    fn write_deadline(&self, _settings: &Settings) -> Option<Duration> {
        None
    }

    fn intake(&mut self) -> Option<&mut Intake> {
        Some(&mut self.intake)
    }

    fn resume(&mut self, context: &mut Context<'_>) -> Handled {
        if self.intake.resume() {
            self.read_some(context);
            self.read_letters(context);
            self.work(context);
        }
        Ok(())
    }

    fn subscription_count(&self) -> usize {
        self.subscriptions.len()
    }

    fn subscription_ids(&self) -> Vec<SubscriptionId> {
        self.subscriptions.ids().collect()
    }

    fn end(&mut self, _ending: Ending<'_>, context: &mut Context<'_>) -> bool {
        self.end_subscriptions(context)
    }

    fn end_subscriptions(&mut self, context: &mut Context<'_>) -> bool {
        self.subscriptions.end_some(None, context)
    }
}

/// The present, for streams.
fn moment(context: &Context<'_>) -> Moment {
    let wall = context.status.wall.at(context.now);
    Moment {
        now: context.now,
        wall: u64::try_from(wall.as_nanos()).unwrap_or(u64::MAX),
    }
}
