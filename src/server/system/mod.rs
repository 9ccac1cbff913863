//! The server's services and events in its system account, `$SYS`. *Control path.*
//!
//! The services are an in-process client of the system account that runs on the monitor's thread. A
//! socket pair connects it to shard 0, which treats it like any other client
//! (`session::internal_client`). Subscriptions, imports, queue groups and ordering therefore work
//! as usual, and the message path has no special case.
//!
//! Events about a single client (connect, disconnect, rejected login) come from that client's shard
//! instead (`session::connected_user::events`).
//!
//! Invariants
//! - Requests are answered with the data of the monitor's pages. They wait in bounded queues
//!   (`request_queues`). The system account has its own queue, so other accounts cannot delay an
//!   operator. A request that finds its queue full gets status 503.
//! - Periodic events are built only if they have subscribers.
//! - When the server stops, its last events are sent before any client is closed.
//!
//! | file | contents |
//! |---|---|
//! | `catalogue` | the subjects of all services, and the options of their requests |
//! | `handler` | builds the responses |
//! | `claims`, `token_sync` | the services for account tokens, and their synchronization |
//! | `envelope` | the envelope of all responses |
//! | `options` | parses the options in a request's body |
//! | `request_queues` | the queues of pending requests |
//! | `user` | the response about a user's own permissions |
//! | `silences`, `trouble_notes` | silenced alerts; sharing alert state with other servers |
//! | `history` | serves the history of streams, and exchanges it with other servers |
//! | `purge` | deletes all streams of an account |
//! | `storage` | the advisory about a full disk |
//! | `reload` | requests a reload from the supervisor |
//! | `cluster`, `peers`, `sums` | the exchange with other servers, and its state |
//! | `cadence`, `heartbeat` | the schedules of periodic events |

mod cadence;
mod catalogue;
mod claims;
mod cluster;
mod envelope;
mod handler;
mod heartbeat;
mod history;
mod options;
mod peers;
mod purge;
mod reload;
mod silences;
mod storage;
mod sums;
mod token_sync;
mod trouble_notes;
mod user;
mod waiting;

use cadence::Cadence;
use catalogue::{OfAccount, Service};
pub use claims::{AskClaims, ClaimsAnswer, ClaimsChange, ClaimsRequest};
use cluster::Cluster;
use envelope::EnvelopeWriter;
use futures_lite::future::{or, yield_now};
use handler::{Publication, RequestHandler};
use heartbeat::Heartbeat;
pub use reload::{AskReload, ReloadReply};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;
use token_sync::TokenSync;
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use trunkline_base::clock::Now;
use trunkline_base::ids::AccountId;
use trunkline_base::secrets::Secrets;
use trunkline_base::sequence::Sequence;
use trunkline_jetstream::admission::{self, Origin, Queue};
use trunkline_monitor::{AccountStat, CompanionTask, MonitorContext};
use trunkline_net::conversation::{ClientEvent, LocalClient, ReceivedMessage};
use trunkline_runtime::account_changes::{AccountChanges, Counted};
use trunkline_runtime::doorbell::Doorbells;
use waiting::{Request, RequestQueues};

/// How long the supervisor waits for the services to start. Generous, because the machine may be
/// busy and their thread has a low priority.
const START_WITHIN: Duration = Duration::from_secs(30);
/// How long the supervisor waits for an event to be sent.
const ANNOUNCE_WITHIN: Duration = Duration::from_secs(2);
/// How long shutdown waits for the history file to be saved.
const HISTORY_SAVED_WITHIN: Duration = Duration::from_millis(500);
/// How long a flush waits for the other servers to confirm that they have this server's
/// subscriptions.
const FLUSH_WITHIN: Duration = Duration::from_secs(2);
/// Delay before reconnecting.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Maximum number of response bytes that the shard has not read yet. Above it, no further responses
/// are built.
const UNWRITTEN_MAX: usize = 8 << 20;
/// The same limit for rejections. Above it, rejections are dropped, so that responses do not queue
/// up behind them.
const UNWRITTEN_REFUSALS_MAX: usize = 256 << 10;
/// Number of events handled before yielding to the monitor's pages. During a flood of requests, the
/// next event is always ready.
const EVENTS_AT_ONCE: u32 = 32;
/// Interval at which rejected requests are logged.
const REFUSALS_LOGGED_EVERY: Duration = Duration::from_secs(10);
/// The headers of a rejection.
const UNAVAILABLE: &[u8] = b"NATS/1.0 503\r\n\r\n";
/// Number of accounts whose events are built in one batch.
const ACCOUNTS_AT_ONCE: usize = 256;

/// The parts of the server that the services use.
#[derive(Debug)]
pub struct Dependencies {
    pub bells: Doorbells,
    /// The sequence counter for events.
    pub events: Sequence,
    /// Generates the ids of events.
    pub secrets: Secrets,
    pub account_changes: AccountChanges,
    pub reload: AskReload,
    pub claims: AskClaims,
}

/// The supervisor's handle to the services.
#[derive(Debug)]
pub struct SystemServices {
    announcements: mpsc::UnboundedSender<Announcement>,
    ready: Receiver<()>,
}

/// The ways in which the server stops, which determine its last events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    LameDuck,
    /// A deliberate stop has started. Only the servers of the cluster are notified.
    Planned,
    Shutdown,
}

#[derive(Debug)]
struct Announcement {
    departure: Departure,
    done: SyncSender<()>,
}

/// Creates the services. The returned task runs them on the monitor's thread.
pub fn services(dependencies: Dependencies) -> (SystemServices, CompanionTask) {
    let (announcements, receiver) = mpsc::unbounded_channel();
    let (started, ready) = sync_channel(1);
    let companion: CompanionTask = Box::new(move |context| {
        let system_service = SystemService::new(context, dependencies);
        Box::pin(system_service.run(receiver, started))
    });
    (
        SystemServices {
            announcements,
            ready,
        },
        companion,
    )
}

impl SystemServices {
    /// Waits until the services are ready. Returns `false` on a timeout.
    pub fn wait_until_ready(&self) -> bool {
        self.ready.recv_timeout(START_WITHIN).is_ok()
    }

    /// Publishes an event about the impending stop. Returns once it is published and flushed.
    pub fn announce(&self, departure: Departure) {
        let (done, told) = sync_channel(1);
        let announcement = Announcement { departure, done };
        if self.announcements.send(announcement).is_ok() {
            let _ = told.recv_timeout(ANNOUNCE_WITHIN);
        }
    }
}

/// The state of the services, on the monitor's thread.
#[derive(Debug)]
struct SystemService {
    handler: Rc<RequestHandler>,
    bells: Doorbells,
    account_changes: AccountChanges,
    cadence: Cadence,
    heartbeat: Heartbeat,
    cluster: Cluster,
    token_sync: TokenSync,
    waiting: RequestQueues,
    /// Requests that wait for the next flush.
    flushes: RequestQueues,
    /// Whether a response is being built, indexed by `RequesterClass`.
    is_busy: [bool; 4],
    answers: mpsc::UnboundedReceiver<Answer>,
    answered: mpsc::UnboundedSender<Answer>,
    /// How many more events take priority over pending account changes. Once it is 0, account
    /// changes come first.
    events_before_changes: u32,
    next_digest_at: Now,
    refusals: u64,
    refusals_logged_at: Now,
}

/// The classes of requesters: `Operator` is the system account, and `Account` is any other. The
/// requests of each class are answered one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequesterClass {
    Operator,
    Account,
    /// A flush request from any account. One flush serves all requests that arrived since the last
    /// one started.
    Flush,
    /// The server itself, which synchronizes its tokens with other servers.
    TokenSync,
}

/// A finished response, and the class of its requester.
type Answer = (RequesterClass, Option<Publication>);

enum Event {
    Departing(Option<Announcement>),
    /// A periodic event is due.
    Due,
    AccountsChanged,
    /// The history has new events for the other servers.
    HistoryChanged,
    /// The server has a new state.
    Outdated,
    DiskFull(Publication),
    Answered(Answer),
    Received(io::Result<ClientEvent>),
}

impl SystemService {
    fn new(context: Rc<MonitorContext>, dependencies: Dependencies) -> SystemService {
        let now = context.clock();
        silences::load(&context);
        let (answered, answers) = mpsc::unbounded_channel();
        let handler = RequestHandler::new(
            context,
            EnvelopeWriter::new(
                dependencies.events,
                dependencies.secrets,
                dependencies.bells.clone(),
            ),
            dependencies.reload,
            dependencies.claims,
        );
        SystemService {
            handler: Rc::new(handler),
            bells: dependencies.bells,
            account_changes: dependencies.account_changes,
            cadence: Cadence::starting(now),
            heartbeat: Heartbeat::starting(now),
            cluster: Cluster::default(),
            token_sync: TokenSync::default(),
            waiting: RequestQueues::default(),
            flushes: RequestQueues::default(),
            is_busy: [false; 4],
            answers,
            answered,
            events_before_changes: 0,
            next_digest_at: now.after(history::DIGEST_EVERY),
            refusals: 0,
            refusals_logged_at: Now::ZERO,
        }
    }

    /// Serves until the supervisor drops [`SystemServices`].
    async fn run(
        mut self,
        mut announcements: mpsc::UnboundedReceiver<Announcement>,
        started: SyncSender<()>,
    ) {
        loop {
            match self.serve(&mut announcements, &started).await {
                Ok(()) => return,
                Err(error) => {
                    // During shutdown, the shard may close the connection just before the services
                    // are dropped.
                    sleep(RETRY_AFTER).await;
                    if announcements.is_closed() {
                        return;
                    }
                    let text =
                        format!("The system services are reconnecting after an error: {error}");
                    self.handler.log_error(&text);
                }
            }
        }
    }

    /// Serves on one connection.
    ///
    /// # Errors
    /// If the connection is lost.
    async fn serve(
        &mut self,
        announcements: &mut mpsc::UnboundedReceiver<Announcement>,
        started: &SyncSender<()>,
    ) -> io::Result<()> {
        let mut conversation = self.connect().await?;
        // The supervisor waits for this only at startup.
        let _ = started.try_send(());
        let mut events = 0_u32;
        loop {
            let event = self.next_event(announcements, &mut conversation).await;
            // Do not adopt a new state while an operator's request is in progress. The response to
            // a reload request must precede the events that the reload causes.
            if !self.is_busy[RequesterClass::Operator as usize] {
                self.refresh(&mut conversation).await?;
            }
            match event {
                Event::Departing(None) => return Ok(()),
                Event::Departing(Some(announcement)) => {
                    self.announce(announcement, &mut conversation).await?
                }
                Event::Due => self.publish_due_events(&mut conversation).await?,
                Event::AccountsChanged => {
                    // In a cluster, every login causes an event. A login storm must not starve the
                    // requests.
                    let options = &self.handler.context.server_state().options;
                    if options.has_peers() {
                        self.events_before_changes = EVENTS_AT_ONCE;
                    }
                    let changes = self.account_changes.take();
                    self.publish_changes(&changes, &mut conversation).await?;
                }
                Event::HistoryChanged => self.send_history(&mut conversation),
                Event::DiskFull(advisory) => publish(Some(advisory), &mut conversation),
                Event::Answered((asker, publication)) => {
                    self.is_busy[asker as usize] = false;
                    let context = &self.handler.context;
                    let complete = |own| self.cluster.complete(own, context, &mut conversation);
                    publish(publication.and_then(complete), &mut conversation);
                }
                Event::Received(Ok(ClientEvent::Message(message))) => {
                    self.admit(message, &mut conversation)
                }
                Event::Outdated
                | Event::Received(Ok(
                    ClientEvent::Pong | ClientEvent::Written | ClientEvent::Info(_),
                )) => {}
                Event::Received(Ok(ClientEvent::Error(text))) => {
                    return Err(io::Error::other(text));
                }
                Event::Received(Err(error)) => return Err(error),
            }
            if !self.is_busy[RequesterClass::Operator as usize] {
                self.refresh(&mut conversation).await?;
            }
            self.sync_tokens();
            self.start_responses(&conversation);
            events = events.wrapping_add(1);
            if events.is_multiple_of(EVENTS_AT_ONCE) {
                yield_now().await;
            }
        }
    }

    async fn next_event(
        &mut self,
        announcements: &mut mpsc::UnboundedReceiver<Announcement>,
        conversation: &mut LocalClient,
    ) -> Event {
        let due_in = self.due_in();
        let changes_wait = self.events_before_changes > 0;
        self.events_before_changes = self.events_before_changes.saturating_sub(1);
        let departing = async { Event::Departing(announcements.recv().await) };
        let due = async {
            sleep(due_in).await;
            Event::Due
        };
        let changed = async {
            self.account_changes.wait().await;
            Event::AccountsChanged
        };
        let answered = async {
            match self.answers.recv().await {
                Some(answer) => Event::Answered(answer),
                // Unreachable, because `self` holds a sender.
                None => std::future::pending().await,
            }
        };
        let outdated = async {
            let context = &self.handler.context;
            let options = &context.server_state().options;
            // Only links and tokens require a prompt reaction to a new state.
            let is_followed = options.has_peers() || options.trust().is_some();
            if self.is_busy[RequesterClass::Operator as usize] || !is_followed {
                std::future::pending::<()>().await;
            }
            context.outdated().await;
            Event::Outdated
        };
        let heard = async { Event::Received(conversation.hear().await) };
        let full = async { Event::DiskFull(storage::advisory(&self.handler).await) };
        let recorded = async {
            self.handler.context.history.wait_for_unsent().await;
            Event::HistoryChanged
        };
        let urgent = or(or(departing, due), or(outdated, or(full, recorded)));
        let usual = or(answered, heard);
        if changes_wait {
            or(urgent, or(usual, changed)).await
        } else {
            or(urgent, or(changed, usual)).await
        }
    }

    fn send_history(&self, conversation: &mut LocalClient) {
        let context = &self.handler.context;
        let events = context.history.take_unsent();
        // If the connection is backed up, skip the broadcast. The next exchange of digests delivers
        // the events.
        if conversation.unwritten() < UNWRITTEN_MAX {
            history::send(&events, context, conversation);
        }
    }

    /// Adopts the server's latest state. If its labels have changed, publishes the statistics,
    /// which contain them.
    async fn refresh(&mut self, conversation: &mut LocalClient) -> io::Result<()> {
        let newest = self.handler.context.current();
        if Rc::ptr_eq(&newest, &self.handler.context) {
            return Ok(());
        }
        let mut with_newest = self.handler.with(newest);
        let added = with_newest.add_services(&self.handler.context);
        let before = std::mem::replace(&mut self.handler, Rc::new(with_newest));
        if !added.is_empty() {
            conversation.subscribe(&added).await?;
            self.token_sync.ask_soon();
        }
        self.cluster.refresh(&before.context, &self.handler.context);
        if before.context.server_state().info.labels
            == self.handler.context.server_state().info.labels
        {
            return Ok(());
        }
        self.cadence.published(self.handler.context.clock());
        self.publish_statistics(conversation).await
    }

    /// Connects to shard 0 and subscribes to all services.
    async fn connect(&mut self) -> io::Result<LocalClient> {
        let account = self.handler.context.server_state().options.system_account;
        let mut conversation = LocalClient::internal(&self.bells, account).await?;
        conversation.subscribe(&self.handler.subjects()).await?;
        self.wait_for_pong(&mut conversation).await?;
        Ok(conversation)
    }

    /// Waits until the shard has handled everything sent so far. Requests that arrive in the
    /// meantime are queued.
    async fn wait_for_pong(&mut self, conversation: &mut LocalClient) -> io::Result<()> {
        conversation.ping().await?;
        loop {
            match conversation.hear().await? {
                ClientEvent::Pong => return Ok(()),
                ClientEvent::Message(message) => self.admit(message, conversation),
                ClientEvent::Written | ClientEvent::Info(_) => {}
                ClientEvent::Error(text) => return Err(io::Error::other(text)),
            }
        }
    }

    /// Queues a request, or rejects it.
    fn admit(&mut self, message: ReceivedMessage, conversation: &mut LocalClient) {
        let Some(service) = self.handler.service(&message) else {
            return;
        };
        let context = Rc::clone(&self.handler.context);
        if let Service::Peer(event) = service {
            return self.cluster.hear(event, &message, &context, conversation);
        }
        let Some(rule) = service.row(&message.subject).map(admission::Request::rule) else {
            debug_assert_eq!(service, Service::OfferedToken);
            return self.token_sync.offer(&message.body);
        };
        if catalogue::is_peer_event(&message.reply) {
            return;
        }
        let is_about_client = matches!(
            service,
            Service::UserInfo | Service::Flush | Service::Silence | Service::History
        );
        if is_about_client && self.handler.is_from_elsewhere(&message) {
            return;
        }
        let is_for_counts = service == Service::OfAccount(OfAccount::Connections);
        let origin = Origin::in_system_account(&message.headers, context.system_account(), false);
        if is_for_counts && self.cluster.takes_request(&message, &context)
            || !rule.admits(origin, message.reply.as_bytes())
        {
            return;
        }
        let queues = if rule.queue == Queue::Flushes {
            &mut self.flushes
        } else {
            &mut self.waiting
        };
        if let Err((_, message)) = queues.add((service, message), context.system_account()) {
            self.handler
                .envelope
                .count_refusal(envelope::SystemRejection::Busy, "");
            self.refusals += 1;
            self.log_rejections();
            if conversation.unwritten() < UNWRITTEN_REFUSALS_MAX && !message.reply.is_empty() {
                conversation.queue_publish(&message.reply, UNAVAILABLE, b"");
            }
        }
    }

    fn log_rejections(&mut self) {
        let now = self.handler.context.clock();
        if self.refusals_logged_at > Now::ZERO
            && now.since(self.refusals_logged_at) < REFUSALS_LOGGED_EVERY
        {
            return;
        }
        self.refusals_logged_at = now;
        let count = std::mem::take(&mut self.refusals);
        let text = format!("{count} requests rejected: too many are waiting for a response");
        self.handler.log_error(&text);
    }

    /// Starts building the next responses, unless too many earlier ones are still unread by the
    /// shard.
    fn start_responses(&mut self, conversation: &LocalClient) {
        if conversation.unwritten() >= UNWRITTEN_MAX {
            return;
        }
        if !self.is_busy[RequesterClass::Operator as usize]
            && let Some(request) = self.waiting.next_of_operators()
        {
            self.start_response(RequesterClass::Operator, request);
        }
        if !self.is_busy[RequesterClass::Account as usize]
            && let Some(request) = self.waiting.next_of_accounts()
        {
            self.start_response(RequesterClass::Account, request);
        }
        if !self.is_busy[RequesterClass::Flush as usize] {
            self.flush();
        }
    }

    /// Spawns a task for the next step of token synchronization.
    fn sync_tokens(&mut self) {
        let is_busy = &mut self.is_busy[RequesterClass::TokenSync as usize];
        if !*is_busy && let Some(step) = self.token_sync.next_step(&self.handler) {
            *is_busy = true;
            let handler = Rc::clone(&self.handler);
            let answered = self.answered.clone();
            // The send fails if the services have stopped, which is harmless.
            spawn_local(async move {
                answered.send((RequesterClass::TokenSync, step.run(&handler).await))
            });
        }
    }

    /// Spawns a task that flushes the links on behalf of all pending flush requests.
    fn flush(&mut self) {
        let next = || {
            self.flushes
                .next_of_operators()
                .or_else(|| self.flushes.next_of_accounts())
        };
        let requests: Vec<Request> = std::iter::from_fn(next).collect();
        if requests.is_empty() {
            return;
        }
        self.is_busy[RequesterClass::Flush as usize] = true;
        let context = Rc::clone(&self.handler.context);
        let answered = self.answered.clone();
        spawn_local(async move {
            let is_flushed = timeout(FLUSH_WITHIN, context.flush_links()).await == Ok(Ok(()));
            for (_, message) in requests {
                let mut answer = Publication::plain(&message.reply, Vec::new());
                if !is_flushed {
                    answer.headers = UNAVAILABLE.to_vec();
                }
                // The send fails if the services have stopped, which is harmless.
                let _ = answered.send((RequesterClass::Flush, Some(answer)));
            }
        });
    }

    /// Spawns a task that builds a response.
    fn start_response(&mut self, asker: RequesterClass, (service, message): Request) {
        self.is_busy[asker as usize] = true;
        // A statistics request without a reply subject makes the server publish its statistics to
        // all subscribers.
        let is_for_all = service == Service::Statistics && message.reply.is_empty();
        let to_all = is_for_all.then(|| self.statistics_subject());
        if to_all.is_some() {
            self.cadence.published(self.handler.context.clock());
        }
        let handler = Rc::clone(&self.handler);
        let answered = self.answered.clone();
        spawn_local(async move {
            let publication = match to_all {
                Some(subject) => handler.statistics(&subject, &message.body).await,
                None => handler.answer(service, &message).await,
            };
            // A command without a reply subject is executed, but gets no response.
            let publication = publication.filter(|answer| !answer.subject.is_empty());
            // The send fails if the services have stopped, which is harmless.
            let _ = answered.send((asker, publication));
        });
    }

    async fn announce(
        &mut self,
        announcement: Announcement,
        conversation: &mut LocalClient,
    ) -> io::Result<()> {
        // A shutdown is not necessarily planned: it also follows a fatal error.
        if announcement.departure != Departure::Shutdown {
            trouble_notes::announce_planned_stop(&self.handler.context, conversation);
        }
        let context = Rc::clone(&self.handler.context);
        context.log_lost_work();
        self.send_history(conversation);
        let saving = spawn_local(async move { context.save_history().await });
        let event = match announcement.departure {
            Departure::LameDuck => Some("LAMEDUCK"),
            Departure::Planned => None,
            Departure::Shutdown => Some("SHUTDOWN"),
        };
        if let Some(subject) = event.map(|name| self.server_subject(name)) {
            let server = self.handler.envelope.server(&self.handler.context);
            conversation.publish(&subject, b"", &server).await?;
        }
        self.wait_for_pong(conversation).await?;
        // Use a timeout, because the disk may be the reason for the stop.
        let _ = timeout(HISTORY_SAVED_WITHIN, saving).await;
        let _ = announcement.done.send(());
        Ok(())
    }

    fn due_in(&self) -> Duration {
        let now = self.handler.context.clock();
        let next_at = self.cadence.next_at().min(self.heartbeat.next_at());
        let syncs_at = if self.is_busy[RequesterClass::TokenSync as usize] {
            Now::NEVER
        } else {
            self.token_sync.next_at()
        };
        next_at.min(self.cluster.next_at()).min(syncs_at).since(now)
    }

    async fn publish_due_events(&mut self, conversation: &mut LocalClient) -> io::Result<()> {
        let now = self.handler.context.clock();
        let due = self.cluster.work(&self.handler, conversation).await;
        if due.has_newcomer {
            trouble_notes::greet(&self.handler.context, conversation);
            self.token_sync.ask_soon();
        }
        // No separate timer is needed: this function runs for the statistics at least every ten
        // seconds.
        if now >= self.next_digest_at
            && self
                .handler
                .context
                .server_state()
                .options
                .cluster
                .is_some()
        {
            self.next_digest_at = now.after(history::DIGEST_EVERY);
            history::send_digest(&self.handler.context, conversation);
        }
        if self.cadence.take_due(now) || due.has_newcomer {
            self.publish_statistics(conversation).await?;
        }
        for accounts in due.accounts.chunks(ACCOUNTS_AT_ONCE) {
            self.publish_accounts(accounts, conversation).await?;
        }
        if now < self.heartbeat.next_at() {
            return Ok(());
        }
        let accounts = self.handler.context.server_state().accounts.iter();
        let in_use = accounts.filter(|(_, account)| account.is_in_use());
        let in_use: Vec<AccountId> = in_use.map(|(id, _)| id).collect();
        for accounts in self.heartbeat.due(now, in_use).chunks(ACCOUNTS_AT_ONCE) {
            self.publish_accounts(accounts, conversation).await?;
        }
        Ok(())
    }

    /// Publishes the server's statistics, if they have subscribers.
    async fn publish_statistics(&self, conversation: &mut LocalClient) -> io::Result<()> {
        let subject = self.statistics_subject();
        let wanted = self
            .handler
            .context
            .wanted(vec![subject.as_bytes().into()])
            .await;
        if self.handler.or_log(wanted) != Some(vec![true]) {
            return Ok(());
        }
        publish(self.handler.statistics(&subject, b"").await, conversation);
        Ok(())
    }

    /// Publishes the client counts of `accounts`, if the events have subscribers.
    async fn publish_accounts(
        &mut self,
        accounts: &[AccountId],
        conversation: &mut LocalClient,
    ) -> io::Result<()> {
        let context = Rc::clone(&self.handler.context);
        for (account, stat) in self.wanted_stats(&context, accounts).await {
            self.publish_account(account, &stat, conversation).await?;
        }
        Ok(())
    }

    /// Publishes one event per change, with the client count after that change. The other
    /// statistics are current.
    async fn publish_changes(
        &mut self,
        changes: &[Counted],
        conversation: &mut LocalClient,
    ) -> io::Result<()> {
        let accounts: BTreeSet<AccountId> = changes.iter().map(|one| one.account).collect();
        let accounts: Vec<AccountId> = accounts.into_iter().collect();
        let context = Rc::clone(&self.handler.context);
        let mut stats = self.wanted_stats(&context, &accounts).await;
        for Counted { account, clients } in changes {
            if let Some(stat) = stats.get_mut(account) {
                stat.count(u64::from(*clients));
                self.publish_account(*account, stat, conversation).await?;
            }
        }
        Ok(())
    }

    /// Returns the statistics of those `accounts` whose events have subscribers.
    async fn wanted_stats<'s>(
        &mut self,
        context: &'s MonitorContext,
        accounts: &[AccountId],
    ) -> BTreeMap<AccountId, AccountStat<'s>> {
        self.heartbeat.published(context.clock(), accounts);
        let subjects = accounts
            .iter()
            .flat_map(|account| self.subjects_of(*account));
        let subjects = subjects
            .map(|subject| subject.into_bytes().into())
            .collect();
        let wanted = self.handler.or_log(context.wanted(subjects).await);
        let wanted = wanted.unwrap_or_default();
        let pairs = accounts.iter().zip(wanted.chunks(2));
        let wanted = pairs.filter(|(_, wanted)| wanted.contains(&true));
        let wanted: Vec<AccountId> = wanted.map(|(account, _)| *account).collect();
        if wanted.is_empty() {
            return BTreeMap::new();
        }
        let figures = self.handler.or_log(context.figures_of(&wanted).await);
        figures.into_iter().flatten().collect()
    }

    async fn publish_account(
        &self,
        account: AccountId,
        stat: &AccountStat<'_>,
        conversation: &mut LocalClient,
    ) -> io::Result<()> {
        let event = self.handler.account_event(stat);
        for subject in self.subjects_of(account) {
            conversation.publish(&subject, b"", &event).await?;
        }
        Ok(())
    }

    /// The two subjects of an account's client count events: nats-server's older form, and its
    /// current one.
    fn subjects_of(&self, account: AccountId) -> [String; 2] {
        let server_state = self.handler.context.server_state();
        let name = server_state.accounts.name(account);
        [
            format!("$SYS.SERVER.ACCOUNT.{name}.CONNS"),
            format!("$SYS.ACCOUNT.{name}.SERVER.CONNS"),
        ]
    }

    fn statistics_subject(&self) -> String {
        self.server_subject("STATSZ")
    }

    fn server_subject(&self, name: &str) -> String {
        let id = &self.handler.context.server_state().info.server_id;
        format!("$SYS.SERVER.{id}.{name}")
    }
}

fn publish(publication: Option<Publication>, conversation: &mut LocalClient) {
    if let Some(Publication {
        subject,
        reply,
        before,
        headers,
        body,
        ..
    }) = publication
    {
        for body in before {
            conversation.queue_publish(&subject, b"", &body);
        }
        conversation.queue_request(&subject, &reply, &headers, &body);
    }
}
