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
//! Requests beyond `max_pending` bytes that the services have not read yet are dropped and logged.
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
//! | `silences`, `alert_notes` | silenced alerts; sharing alert state with other servers |
//! | `lists` | serves the lists of alerts, silences and dead letters |
//! | `history` | serves the history of streams, and exchanges it with other servers |
//! | `purge` | deletes all streams of an account |
//! | `storage` | the advisory about a full disk |
//! | `reload` | requests a reload from the supervisor |
//! | `cluster`, `peers`, `sums` | the exchange with other servers, and its state |
//! | `cadence`, `heartbeat` | the schedules of periodic events |

mod alert_notes;
mod cadence;
mod catalogue;
mod claims;
mod cluster;
mod envelope;
mod handler;
mod heartbeat;
mod history;
mod lists;
mod options;
mod peers;
mod purge;
mod reload;
mod request_queues;
mod silences;
mod storage;
mod sums;
mod token_sync;
mod user;

use cadence::StatsSchedule;
use catalogue::{AccountService, Service};
pub use claims::{ClaimsChange, ClaimsRequest, ClaimsResponse, ClaimsSender};
use cluster::Cluster;
use envelope::EnvelopeWriter;
use futures_lite::future::{or, yield_now};
use handler::{Publication, RequestHandler};
use heartbeat::Heartbeat;
pub use reload::{ReloadReply, ReloadSender};
use request_queues::{Request, RequestQueues};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;
use token_sync::TokenSync;
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_base::secrets::Secrets;
use trunkline_base::sequence::Sequence;
use trunkline_jetstream::admission::{Origin, Queue};
use trunkline_monitor::{AccountStat, CompanionTask, MonitorContext};
use trunkline_net::conversation::{ClientEvent, LocalClient, ReceivedMessage};
use trunkline_runtime::account_changes::{AccountChanges, ClientCount};
use trunkline_runtime::doorbell::Doorbells;

/// How long the supervisor waits for the services to start. Generous, because the machine may be
/// busy and their thread has a low priority.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the supervisor waits for an event to be sent.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long shutdown waits for the history file to be saved.
const HISTORY_SAVE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a flush waits for the other servers to confirm that they have this server's
/// subscriptions.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before reconnecting.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of response bytes that the shard has not read yet. Above it, no further responses
/// are built.
const MAX_UNWRITTEN_BYTES: usize = 8 << 20;
/// The same limit for rejections. Above it, rejections are dropped, so that responses do not queue
/// up behind them.
const MAX_UNWRITTEN_REJECTION_BYTES: usize = 256 << 10;
/// Number of events handled before yielding to the monitor's pages. During a flood of requests, the
/// next event is always ready.
const EVENTS_PER_YIELD: u32 = 32;
/// Interval at which rejected requests are logged.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The headers of a rejection.
const UNAVAILABLE: &[u8] = b"NATS/1.0 503\r\n\r\n";
/// Number of accounts whose events are built in one batch.
const ACCOUNT_BATCH_SIZE: usize = 256;

/// The parts of the server that the services use.
#[derive(Debug)]
pub struct Dependencies {
    pub doorbells: Doorbells,
    /// The sequence counter for events.
    pub events: Sequence,
    /// Generates the ids of events.
    pub secrets: Secrets,
    pub account_changes: AccountChanges,
    pub reload: ReloadSender,
    pub claims: ClaimsSender,
}

/// The supervisor's handle to the services.
#[derive(Debug)]
pub struct SystemServices {
    announcements: mpsc::UnboundedSender<Announcement>,
    ready: Receiver<()>,
}

/// The ways in which the server stops, which determine its last events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopKind {
    LameDuck,
    /// A deliberate stop has started. Only the servers of the cluster are notified.
    Planned,
    Shutdown,
}

#[derive(Debug)]
struct Announcement {
    stop_kind: StopKind,
    done: SyncSender<()>,
}

/// Creates the services. The returned task runs them on the monitor's thread.
pub fn services(dependencies: Dependencies) -> (SystemServices, CompanionTask) {
    let (announcements, receiver) = mpsc::unbounded_channel();
    let (started, ready) = sync_channel(1);
    let task: CompanionTask = Box::new(move |context| {
        let system_service = SystemService::new(context, dependencies);
        Box::pin(system_service.run(receiver, started))
    });
    let handle = SystemServices {
        announcements,
        ready,
    };
    (handle, task)
}

impl SystemServices {
    /// Waits until the services are ready. Returns `false` on a timeout.
    pub fn wait_until_ready(&self) -> bool {
        self.ready.recv_timeout(START_TIMEOUT).is_ok()
    }

    /// Publishes an event about the impending stop. Returns once it is published and flushed.
    pub fn announce(&self, stop_kind: StopKind) {
        let (done, done_rx) = sync_channel(1);
        let announcement = Announcement { stop_kind, done };
        if self.announcements.send(announcement).is_ok() {
            let _ = done_rx.recv_timeout(ANNOUNCE_TIMEOUT);
        }
    }
}

/// The state of the services, on the monitor's thread.
#[derive(Debug)]
struct SystemService {
    handler: Rc<RequestHandler>,
    doorbells: Doorbells,
    account_changes: AccountChanges,
    stats_schedule: StatsSchedule,
    heartbeat: Heartbeat,
    cluster: Cluster,
    token_sync: TokenSync,
    request_queues: RequestQueues,
    /// Requests that wait for the next flush.
    flush_requests: RequestQueues,
    list_requests: RequestQueues,
    /// Whether a response is being built, indexed by `RequesterClass`.
    is_busy: [bool; 5],
    responses_rx: mpsc::UnboundedReceiver<FinishedResponse>,
    responses_tx: mpsc::UnboundedSender<FinishedResponse>,
    /// How many more events take priority over pending account changes. Once it is 0, account
    /// changes come first.
    events_before_changes: u32,
    next_offer_at: MonoTime,
    rejections: u64,
    rejections_logged_at: MonoTime,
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
    /// A request for a list, from any account. It waits for the other servers, and this server must
    /// answer their requests meanwhile.
    List,
    /// The server itself, which synchronizes its tokens with other servers.
    TokenSync,
}

/// A finished response, and the class of its requester.
#[derive(Debug)]
struct FinishedResponse {
    class: RequesterClass,
    publication: Option<Publication>,
}

enum Event {
    Stopping(Option<Announcement>),
    /// A periodic event is due.
    PeriodicDue,
    AccountsChanged,
    /// The history has new events for the other servers.
    HistoryChanged,
    /// The server has a new state.
    StateChanged,
    DiskFull(Publication),
    ResponseReady(FinishedResponse),
    Received(io::Result<ClientEvent>),
}

impl SystemService {
    fn new(context: Rc<MonitorContext>, dependencies: Dependencies) -> SystemService {
        let now = context.clock();
        silences::load(&context);
        let (responses_tx, responses_rx) = mpsc::unbounded_channel();
        let doorbells = dependencies.doorbells.clone();
        let envelope = EnvelopeWriter::new(dependencies.events, dependencies.secrets, doorbells);
        let handler =
            RequestHandler::new(context, envelope, dependencies.reload, dependencies.claims);

        SystemService {
            handler: Rc::new(handler),
            doorbells: dependencies.doorbells,
            account_changes: dependencies.account_changes,
            stats_schedule: StatsSchedule::new(now),
            heartbeat: Heartbeat::new(now),
            cluster: Cluster::default(),
            token_sync: TokenSync::default(),
            request_queues: RequestQueues::default(),
            flush_requests: RequestQueues::default(),
            list_requests: RequestQueues::default(),
            is_busy: [false; 5],
            responses_rx,
            responses_tx,
            events_before_changes: 0,
            next_offer_at: now.after(history::OFFER_INTERVAL),
            rejections: 0,
            rejections_logged_at: MonoTime::ZERO,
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
                    sleep(RECONNECT_DELAY).await;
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
        let mut client = self.connect().await?;
        // The supervisor waits for this only at startup.
        let _ = started.try_send(());

        let mut event_count = 0_u32;
        loop {
            let event = self.next_event(announcements, &mut client).await;
            // Do not adopt a new state while an operator's request is in progress. The response to
            // a reload request must precede the events that the reload causes.
            if !self.is_busy[RequesterClass::Operator as usize] {
                self.refresh(&mut client).await?;
            }

            match event {
                Event::Stopping(None) => return Ok(()),
                Event::Stopping(Some(announcement)) => {
                    self.announce(announcement, &mut client).await?
                }
                Event::PeriodicDue => self.publish_due_events(&mut client).await?,
                Event::AccountsChanged => {
                    // In a cluster, every login causes an event. A login storm must not starve the
                    // requests.
                    let options = &self.handler.context.server_state().options;
                    if options.has_peers() {
                        self.events_before_changes = EVENTS_PER_YIELD;
                    }
                    let changes = self.account_changes.take();
                    self.publish_changes(&changes, &mut client).await?;
                }
                Event::HistoryChanged => self.send_history(&mut client),
                Event::DiskFull(advisory) => publish(Some(advisory), &mut client),
                Event::ResponseReady(FinishedResponse { class, publication }) => {
                    self.is_busy[class as usize] = false;
                    let context = &self.handler.context;
                    if let Some(response) = publication {
                        let response = self.cluster.finish_response(response, context, &mut client);
                        publish(response, &mut client);
                    }
                }
                Event::Received(Ok(ClientEvent::Message(message))) => {
                    self.admit(message, &mut client)
                }
                Event::StateChanged
                | Event::Received(Ok(
                    ClientEvent::Pong | ClientEvent::Written | ClientEvent::Info(_),
                )) => {}
                Event::Received(Ok(ClientEvent::Error(text))) => {
                    return Err(io::Error::other(text));
                }
                Event::Received(Err(error)) => return Err(error),
            }

            if !self.is_busy[RequesterClass::Operator as usize] {
                self.refresh(&mut client).await?;
            }
            self.sync_tokens();
            self.start_responses(&client);

            event_count = event_count.wrapping_add(1);
            if event_count.is_multiple_of(EVENTS_PER_YIELD) {
                yield_now().await;
            }
        }
    }

    async fn next_event(
        &mut self,
        announcements: &mut mpsc::UnboundedReceiver<Announcement>,
        client: &mut LocalClient,
    ) -> Event {
        let time_until_due = self.time_until_due();
        let defer_changes = self.events_before_changes > 0;
        self.events_before_changes = self.events_before_changes.saturating_sub(1);

        let stopping = async { Event::Stopping(announcements.recv().await) };
        let due = async {
            sleep(time_until_due).await;
            Event::PeriodicDue
        };
        let changed = async {
            self.account_changes.wait().await;
            Event::AccountsChanged
        };
        let response_ready = async {
            match self.responses_rx.recv().await {
                Some(response) => Event::ResponseReady(response),
                // Unreachable, because `self` holds a sender.
                None => std::future::pending().await,
            }
        };
        let state_changed = async {
            let context = &self.handler.context;
            let options = &context.server_state().options;
            // Only links and tokens require a prompt reaction to a new state.
            let watch_state = options.has_peers() || options.trust().is_some();
            if self.is_busy[RequesterClass::Operator as usize] || !watch_state {
                std::future::pending::<()>().await;
            }
            context.wait_for_change().await;
            Event::StateChanged
        };
        let received = async { Event::Received(client.next_event().await) };
        let disk_full = async { Event::DiskFull(storage::advisory(&self.handler).await) };
        let history_changed = async {
            self.handler.context.history.wait_for_unsent().await;
            Event::HistoryChanged
        };

        // `or` prefers its first argument, so the nesting gives the priorities.
        let urgent = or(
            or(stopping, due),
            or(state_changed, or(disk_full, history_changed)),
        );
        let normal = or(response_ready, received);
        if defer_changes {
            or(urgent, or(normal, changed)).await
        } else {
            or(urgent, or(changed, normal)).await
        }
    }

    fn send_history(&self, client: &mut LocalClient) {
        let context = &self.handler.context;
        let events = context.history.take_unsent();
        // If the connection is backed up, skip the broadcast. The next repair delivers the events.
        if client.unwritten_len() < MAX_UNWRITTEN_BYTES {
            history::broadcast_events(&events, context, client);
        }
    }

    /// Adopts the server's latest state. If its labels have changed, publishes the statistics,
    /// which contain them.
    async fn refresh(&mut self, client: &mut LocalClient) -> io::Result<()> {
        let latest_context = self.handler.context.current();
        if Rc::ptr_eq(&latest_context, &self.handler.context) {
            return Ok(());
        }

        let mut new_handler = self.handler.with_context(latest_context);
        let new_subjects = new_handler.add_services(&self.handler.context);
        let old_handler = std::mem::replace(&mut self.handler, Rc::new(new_handler));
        if !new_subjects.is_empty() {
            client.subscribe(&new_subjects).await?;
            self.token_sync.request_soon();
        }

        self.cluster
            .refresh(&old_handler.context, &self.handler.context);
        if old_handler.context.server_state().info.labels
            == self.handler.context.server_state().info.labels
        {
            return Ok(());
        }

        self.stats_schedule
            .record_published(self.handler.context.clock());
        self.publish_statistics(client).await
    }

    /// Connects to shard 0 and subscribes to all services.
    async fn connect(&mut self) -> io::Result<LocalClient> {
        let account = self.handler.context.server_state().options.system_account;
        let mut client = LocalClient::internal(&self.doorbells, account).await?;
        client.subscribe(&self.handler.subjects()).await?;
        self.wait_for_pong(&mut client).await?;
        Ok(client)
    }

    /// Waits until the shard has handled everything sent so far. Requests that arrive in the
    /// meantime are queued.
    async fn wait_for_pong(&mut self, client: &mut LocalClient) -> io::Result<()> {
        client.ping().await?;
        loop {
            match client.next_event().await? {
                ClientEvent::Pong => return Ok(()),
                ClientEvent::Message(message) => self.admit(message, client),
                ClientEvent::Written | ClientEvent::Info(_) => {}
                ClientEvent::Error(text) => return Err(io::Error::other(text)),
            }
        }
    }

    /// Queues a request, or rejects it.
    fn admit(&mut self, message: ReceivedMessage, client: &mut LocalClient) {
        let Some(service) = self.handler.service(&message) else {
            return;
        };
        let context = Rc::clone(&self.handler.context);
        if let Service::Peer(event) = service {
            return self
                .cluster
                .handle_peer_event(event, &message, &context, client);
        }

        let Some(request) = service.admission_request(&message.subject) else {
            debug_assert_eq!(service, Service::OfferedToken);
            return self.token_sync.handle_offer(&message.body);
        };

        if catalogue::is_peer_event(&message.reply) {
            return;
        }
        let is_about_client = matches!(
            service,
            Service::UserInfo
                | Service::Flush
                | Service::Silence
                | Service::History
                | Service::List
        );
        if is_about_client && self.handler.is_remote_requester(&message) {
            return;
        }

        let rule = request.rule();
        let is_count_request = service == Service::Account(AccountService::Connections);
        let origin = Origin::in_system_account(&message.headers, context.system_account(), false);
        if is_count_request && self.cluster.intercept_count_request(&message, &context)
            || !rule.admits(origin, message.reply.as_bytes())
        {
            return;
        }

        let queues = match rule.queue {
            Queue::Flushes => &mut self.flush_requests,
            Queue::Lists => &mut self.list_requests,
            _ => &mut self.request_queues,
        };
        let request = Request { service, message };
        if let Err(Request { message, .. }) = queues.add(request, context.system_account()) {
            let envelope = &self.handler.envelope;
            envelope.count_rejection(envelope::SystemRejection::Busy, "");
            self.rejections += 1;
            self.log_rejections();
            if client.unwritten_len() < MAX_UNWRITTEN_REJECTION_BYTES && !message.reply.is_empty() {
                client.queue_publish(&message.reply, UNAVAILABLE, b"");
            }
        }
    }

    fn log_rejections(&mut self) {
        let now = self.handler.context.clock();
        if self.rejections_logged_at > MonoTime::ZERO
            && now.since(self.rejections_logged_at) < REJECTION_LOG_INTERVAL
        {
            return;
        }

        self.rejections_logged_at = now;
        let count = std::mem::take(&mut self.rejections);
        let text = format!("{count} requests rejected: too many are waiting for a response");
        self.handler.log_error(&text);
    }

    /// Starts building the next responses, unless too many earlier ones are still unread by the
    /// shard.
    fn start_responses(&mut self, client: &LocalClient) {
        if client.unwritten_len() >= MAX_UNWRITTEN_BYTES {
            return;
        }
        if !self.is_busy[RequesterClass::Operator as usize]
            && let Some(request) = self.request_queues.pop_operator()
        {
            self.start_response(RequesterClass::Operator, request);
        }
        if !self.is_busy[RequesterClass::Account as usize]
            && let Some(request) = self.request_queues.pop_account()
        {
            self.start_response(RequesterClass::Account, request);
        }
        if !self.is_busy[RequesterClass::List as usize]
            && let Some(request) = self.list_requests.pop()
        {
            self.start_response(RequesterClass::List, request);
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
            let responses_tx = self.responses_tx.clone();
            spawn_local(async move {
                let class = RequesterClass::TokenSync;
                let publication = step.run(&handler).await;
                // The send fails if the services have stopped, which is harmless.
                let _ = responses_tx.send(FinishedResponse { class, publication });
            });
        }
    }

    /// Spawns a task that flushes the links on behalf of all pending flush requests.
    fn flush(&mut self) {
        let requests: Vec<Request> = std::iter::from_fn(|| self.flush_requests.pop()).collect();
        if requests.is_empty() {
            return;
        }

        self.is_busy[RequesterClass::Flush as usize] = true;
        let context = Rc::clone(&self.handler.context);
        let responses_tx = self.responses_tx.clone();
        spawn_local(async move {
            let is_flushed = timeout(FLUSH_TIMEOUT, context.flush_links()).await == Ok(Ok(()));
            for Request { message, .. } in requests {
                let mut response = Publication::plain(&message.reply, Vec::new());
                if !is_flushed {
                    response.headers = UNAVAILABLE.to_vec();
                }
                // The send fails if the services have stopped, which is harmless.
                let _ = responses_tx.send(FinishedResponse {
                    class: RequesterClass::Flush,
                    publication: Some(response),
                });
            }
        });
    }

    /// Spawns a task that builds a response.
    fn start_response(&mut self, class: RequesterClass, request: Request) {
        let Request { service, message } = request;
        self.is_busy[class as usize] = true;

        // A statistics request without a reply subject makes the server publish its statistics to
        // all subscribers.
        let is_broadcast = service == Service::Statistics && message.reply.is_empty();
        let broadcast_subject = is_broadcast.then(|| self.statistics_subject());
        if broadcast_subject.is_some() {
            self.stats_schedule
                .record_published(self.handler.context.clock());
        }

        let handler = Rc::clone(&self.handler);
        let responses_tx = self.responses_tx.clone();
        spawn_local(async move {
            let publication = match broadcast_subject {
                Some(subject) => handler.statistics(&subject, &message.body).await,
                None => handler.respond(service, &message).await,
            };
            // A command without a reply subject is executed, but gets no response.
            let publication = publication.filter(|response| !response.subject.is_empty());
            // The send fails if the services have stopped, which is harmless.
            let _ = responses_tx.send(FinishedResponse { class, publication });
        });
    }

    async fn announce(
        &mut self,
        announcement: Announcement,
        client: &mut LocalClient,
    ) -> io::Result<()> {
        // A shutdown is not necessarily planned: it also follows a fatal error.
        if announcement.stop_kind != StopKind::Shutdown {
            alert_notes::announce_planned_stop(&self.handler.context, client);
        }

        let context = Rc::clone(&self.handler.context);
        context.log_lost_work();
        self.send_history(client);
        let save_task = spawn_local(async move { context.save_history().await });

        let event = match announcement.stop_kind {
            StopKind::LameDuck => Some("LAMEDUCK"),
            StopKind::Planned => None,
            StopKind::Shutdown => Some("SHUTDOWN"),
        };
        if let Some(subject) = event.map(|name| self.server_subject(name)) {
            let server = self.handler.envelope.server_json(&self.handler.context);
            client.publish(&subject, b"", &server).await?;
        }

        self.wait_for_pong(client).await?;
        // Use a timeout, because the disk may be the reason for the stop.
        let _ = timeout(HISTORY_SAVE_TIMEOUT, save_task).await;
        let _ = announcement.done.send(());
        Ok(())
    }

    fn time_until_due(&self) -> Duration {
        let mut deadline = self
            .stats_schedule
            .next_at()
            .min(self.heartbeat.next_deadline())
            .min(self.cluster.next_deadline());
        if !self.is_busy[RequesterClass::TokenSync as usize] {
            deadline = deadline.min(self.token_sync.next_deadline());
        }
        deadline.since(self.handler.context.clock())
    }

    async fn publish_due_events(&mut self, client: &mut LocalClient) -> io::Result<()> {
        let now = self.handler.context.clock();
        let due = self.cluster.run_due_work(&self.handler, client).await;
        if due.has_new_peer {
            alert_notes::send_initial_state(&self.handler.context, client);
            self.token_sync.request_soon();
        }

        // No separate timer is needed: this function runs for the statistics at least every ten
        // seconds.
        let options = &self.handler.context.server_state().options;
        if now >= self.next_offer_at && options.cluster.is_some() {
            self.next_offer_at = now.after(history::OFFER_INTERVAL);
            history::offer(&self.handler.context, client);
        }

        if self.stats_schedule.take_due(now) || due.has_new_peer {
            self.publish_statistics(client).await?;
        }
        for accounts in due.accounts.chunks(ACCOUNT_BATCH_SIZE) {
            self.publish_accounts(accounts, client).await?;
        }

        if now < self.heartbeat.next_deadline() {
            return Ok(());
        }
        let accounts = self.handler.context.server_state().accounts.iter();
        let in_use = accounts.filter(|(_, account)| account.is_in_use());
        let in_use: Vec<AccountId> = in_use.map(|(id, _)| id).collect();
        let heartbeats = self.heartbeat.take_due(now, in_use);
        for accounts in heartbeats.chunks(ACCOUNT_BATCH_SIZE) {
            self.publish_accounts(accounts, client).await?;
        }
        Ok(())
    }

    /// Publishes the server's statistics, if they have subscribers.
    async fn publish_statistics(&self, client: &mut LocalClient) -> io::Result<()> {
        let subject = self.statistics_subject();
        let subjects = vec![subject.as_bytes().into()];
        let subscribed = self.handler.context.has_subscribers(subjects).await;
        if self.handler.ok_or_log(subscribed) != Some(vec![true]) {
            return Ok(());
        }
        publish(self.handler.statistics(&subject, b"").await, client);
        Ok(())
    }

    /// Publishes the client counts of `accounts`, if the events have subscribers.
    async fn publish_accounts(
        &mut self,
        accounts: &[AccountId],
        client: &mut LocalClient,
    ) -> io::Result<()> {
        let context = Rc::clone(&self.handler.context);
        for (account, stat) in self.subscribed_stats(&context, accounts).await {
            self.publish_account(account, &stat, client).await?;
        }
        Ok(())
    }

    /// Publishes one event per change, with the client count after that change. The other
    /// statistics are current.
    async fn publish_changes(
        &mut self,
        changes: &[ClientCount],
        client: &mut LocalClient,
    ) -> io::Result<()> {
        let accounts: BTreeSet<AccountId> = changes.iter().map(|change| change.account).collect();
        let accounts: Vec<AccountId> = accounts.into_iter().collect();
        let context = Rc::clone(&self.handler.context);
        let mut stats = self.subscribed_stats(&context, &accounts).await;
        for ClientCount { account, clients } in changes {
            if let Some(stat) = stats.get_mut(account) {
                stat.set_connections(u64::from(*clients));
                self.publish_account(*account, stat, client).await?;
            }
        }
        Ok(())
    }

    /// Returns the statistics of those `accounts` whose events have subscribers.
    async fn subscribed_stats<'s>(
        &mut self,
        context: &'s MonitorContext,
        accounts: &[AccountId],
    ) -> BTreeMap<AccountId, AccountStat<'s>> {
        self.heartbeat.record_published(context.clock(), accounts);
        let subjects = accounts
            .iter()
            .flat_map(|account| self.account_subjects(*account))
            .map(|subject| subject.into_bytes().into())
            .collect();

        let has_subscribers = context.has_subscribers(subjects).await;
        let has_subscribers = self.handler.ok_or_log(has_subscribers).unwrap_or_default();

        // Each account has two subjects.
        let mut subscribed = Vec::new();
        for (account, flags) in accounts.iter().zip(has_subscribers.chunks(2)) {
            if flags.contains(&true) {
                subscribed.push(*account);
            }
        }
        if subscribed.is_empty() {
            return BTreeMap::new();
        }

        let stats = context.account_stats(&subscribed).await;
        let stats = self.handler.ok_or_log(stats);
        stats.into_iter().flatten().collect()
    }

    async fn publish_account(
        &self,
        account: AccountId,
        stat: &AccountStat<'_>,
        client: &mut LocalClient,
    ) -> io::Result<()> {
        let event = self.handler.account_event(stat);
        for subject in self.account_subjects(account) {
            client.publish(&subject, b"", &event).await?;
        }
        Ok(())
    }

    /// The two subjects of an account's client count events: nats-server's older form, and its
    /// current one.
    fn account_subjects(&self, account: AccountId) -> [String; 2] {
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

fn publish(publication: Option<Publication>, client: &mut LocalClient) {
    if let Some(Publication {
        subject,
        reply,
        preceding_bodies,
        headers,
        body,
        ..
    }) = publication
    {
        for body in preceding_bodies {
            client.queue_publish(&subject, b"", &body);
        }
        client.queue_request(&subject, &reply, &headers, &body);
    }
}
