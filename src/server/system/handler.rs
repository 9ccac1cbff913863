//! Builds the responses of all system services.
//!
//! The responses' contents, and which requests get none, match nats-server (`events.go`).

use super::alert_notes::AlertNotes;
use super::catalogue::{self, AccountService, Service};
use super::claims::{self, ClaimsSender};
use super::envelope::{Content, EnvelopeWriter, SystemRejection, json, json_object};
use super::options::{OptionType, Options, RequestSchema};
use super::reload::ReloadSender;
use super::token_sync::TOKENS_INBOX;
use super::user::{UserInfo, nanos_until};
use data_encoding::BASE64;
use serde::Serialize;
use std::rc::Rc;
use tokio::sync::oneshot;
use trunkline_base::encoding::{ACCEPT_ENCODING, CONTENT_ENCODING, Encoding};
use trunkline_base::ids::{AccountId, ClientNumber, ShardId};
use trunkline_base::json_errors;
use trunkline_base::log::{Level, Record};
use trunkline_base::subject::Pattern;
use trunkline_console as console;
use trunkline_jetstream::api::{Call, Kind};
use trunkline_jetstream::errors::NOT_ENABLED_FOR_ACCOUNT;
use trunkline_jetstream::stream::error_response;
use trunkline_monitor::{AccountStat, MonitorContext, Page, error_text};
use trunkline_net::conversation::ReceivedMessage;
use trunkline_protocols::events::client_info::ClientInfo;
use trunkline_protocols::events::{EventHeader, EventServer};
use trunkline_protocols::protocol::headers;
use trunkline_routing::auth::Operation;
use trunkline_shards::session::session_move::MoveTarget;
use trunkline_shards::shard::command::{Command, CommandResponse};
use trunkline_shards::shard::stats::SubscriptionFilter;

/// Handles requests to the system services.
#[derive(Clone, Debug)]
pub(super) struct RequestHandler {
    pub(super) context: Rc<MonitorContext>,
    pub(super) envelope: Rc<EnvelopeWriter>,
    services: Rc<[Service]>,
    reload: Rc<ReloadSender>,
    pub(super) claims: Rc<ClaimsSender>,
}

/// A message to be published.
#[derive(Debug)]
pub(super) struct Publication {
    pub(super) subject: String,
    /// Empty if there is no reply subject.
    pub(super) reply: String,
    /// Bodies of messages without headers to publish before this one.
    pub(super) preceding_bodies: Vec<Vec<u8>>,
    pub(super) headers: Vec<u8>,
    pub(super) body: Vec<u8>,
    /// Set for a subscriber count, to which other servers may add their own.
    pub(super) subscriber_query: Option<SubscriberQuery>,
    /// Alert state to broadcast to the other servers along with this response.
    pub(super) for_peers: Option<AlertNotes>,
}

/// A count of an account's subscribers on this server.
#[derive(Debug)]
pub(super) struct SubscriberQuery {
    pub(super) account: AccountId,
    pub(super) count: u64,
    /// The body of the request that asks other servers for their counts.
    pub(super) body: Vec<u8>,
}

/// The result of parsing a request's body.
enum ParsedRequest {
    /// The request is for another server.
    ForOtherServer,
    Invalid(String),
    Valid(Options),
}

const ACCOUNT_CONNECTIONS: &str = "io.nats.server.advisory.v1.account_connections";

/// The event that reports an account's client count.
#[derive(Serialize)]
struct AccountConnections<'a> {
    #[serde(flatten)]
    heading: EventHeader<'a>,
    server: EventServer<'a>,
    #[serde(flatten)]
    stat: &'a AccountStat<'a>,
}

impl Publication {
    pub(super) fn plain(subject: &str, body: Vec<u8>) -> Publication {
        Publication {
            subject: subject.to_owned(),
            reply: String::new(),
            preceding_bodies: Vec::new(),
            headers: Vec::new(),
            body,
            subscriber_query: None,
            for_peers: None,
        }
    }
}

impl RequestHandler {
    pub(super) fn new(
        context: Rc<MonitorContext>,
        envelope: EnvelopeWriter,
        reload: ReloadSender,
        claims: ClaimsSender,
    ) -> RequestHandler {
        let all = services(&context);
        RequestHandler {
            context,
            envelope: Rc::new(envelope),
            services: all.into_iter().map(|(_, service)| service).collect(),
            reload: Rc::new(reload),
            claims: Rc::new(claims),
        }
    }

    /// Returns a copy of this handler with another context.
    pub(super) fn with_context(&self, context: Rc<MonitorContext>) -> RequestHandler {
        RequestHandler {
            context,
            ..self.clone()
        }
    }

    /// Adds the services for other servers if a reload has introduced the first leaf node remote.
    /// Returns the subjects of the added services.
    pub(super) fn add_services(&mut self, previous: &MonitorContext) -> Vec<String> {
        let has_peers = |context: &MonitorContext| context.server_state().options.has_peers();
        if has_peers(previous) || !has_peers(&self.context) {
            return Vec::new();
        }

        let (subjects, services): (Vec<_>, Vec<_>) = services(&self.context).into_iter().unzip();
        let old_len = std::mem::replace(&mut self.services, services.into()).len();
        subjects.into_iter().skip(old_len).collect()
    }

    /// The subjects to subscribe to.
    pub(super) fn subjects(&self) -> Vec<String> {
        let all = services(&self.context);
        all.into_iter().map(|(subject, _)| subject).collect()
    }

    /// The service that a request is for.
    pub(super) fn service(&self, message: &ReceivedMessage) -> Option<Service> {
        self.services.get(message.subscription).copied()
    }

    /// Handles a request to `service`, and returns the response if there is one.
    pub(super) async fn respond(
        &self,
        service: Service,
        message: &ReceivedMessage,
    ) -> Option<Publication> {
        let body = match service {
            Service::Id => self.id(),
            Service::Statistics => return self.statistics(&message.reply, &message.body).await,
            Service::Account(AccountService::Connections) => self.connections(message).await?,
            Service::SubscriptionCount => self.subscription_count(&message.body).await?,
            Service::Subscribers => return self.subscribers(message).await,
            Service::UserInfo => self
                .envelope
                .build_response(&self.context, &self.user_info(message).await),
            Service::NoJetstream => {
                if let Some(account) = super::purge::account_from_subject(&message.subject) {
                    let body = super::purge::respond(self, account).await;
                    return Some(Publication::plain(&message.reply, body));
                }

                let mut call = Call::parse(message.subject.as_bytes())?;
                if call.kind != Kind::AccountInfo {
                    call.response_type = "io.nats.jetstream.api.v1.system_response";
                }
                error_response(&call, NOT_ENABLED_FOR_ACCOUNT)
            }
            Service::Silence => return Some(super::silences::respond(self, message).await),
            Service::History => return Some(super::history::respond(self, message).await),
            Service::List => return Some(super::lists::respond(self, message).await),
            Service::Tokens(service) => return claims::respond(self, service, message).await,
            _ => return self.respond_in_envelope(service, message).await,
        };
        Some(Publication::plain(&message.reply, body))
    }

    async fn respond_in_envelope(
        &self,
        service: Service,
        message: &ReceivedMessage,
    ) -> Option<Publication> {
        if matches!(service, Service::Kick | Service::LameDuck)
            && let Err(error) = parse_client_id(&message.body)
        {
            self.reject_silently(&format!("Error unmarshalling kick client request: {error}"));
            return None;
        }

        let content = match self.parse_request(&request_schema(service), &message.body) {
            ParsedRequest::ForOtherServer => return None,
            ParsedRequest::Invalid(text) => Content::BadRequest(text),
            ParsedRequest::Valid(options) => self.content(service, message, options).await?,
        };
        let is_success = matches!(content, Content::Data(_) | Content::Done);

        // Use the current context, because a reload may have changed the server's description.
        let body = self
            .envelope
            .build_response(&self.context.current(), &content);

        if !is_success {
            return Some(Publication::plain(&message.reply, body));
        }
        let Some(encoding) = accepted_encoding(&message.headers) else {
            return Some(Publication::plain(&message.reply, body));
        };
        let (body, applied_encoding) = encoding.apply(body, usize::MAX);
        Some(Publication {
            headers: headers::with(b"", CONTENT_ENCODING, applied_encoding.name().as_bytes()),
            ..Publication::plain(&message.reply, body)
        })
    }

    fn parse_request(&self, schema: &RequestSchema, body: &[u8]) -> ParsedRequest {
        let info = &self.context.server_state().info;
        match schema.parse(body) {
            Err(text) => ParsedRequest::Invalid(text),
            Ok(options) if options.filter.matches(info) => ParsedRequest::Valid(options),
            Ok(_) => ParsedRequest::ForOtherServer,
        }
    }

    /// The content of a response, or `None` where nats-server does not respond.
    async fn content(
        &self,
        service: Service,
        message: &ReceivedMessage,
        options: Options,
    ) -> Option<Content> {
        Some(match service {
            Service::Page(page) => self.page(page, &options).await?,
            Service::Console => {
                match console::handle_peer_request(&self.context, &options.arguments).await {
                    Ok(data) => Content::Data(data?),
                    Err(rejection) => Content::NoData(error_text(rejection)),
                }
            }
            Service::Profile => profile(options.text("name")),
            Service::Reload => self.reload().await,
            Service::Kick => self.kick(&message.body).await,
            Service::LameDuck => self.send_lame_duck(&message.body).await,
            Service::Explain => self.explain(&options).await,
            Service::Move => self.move_connection(&options).await,
            Service::AllAccounts => return self.account_statistics(&options, None).await,
            Service::Account(service) => self.account_content(service, message, options).await?,
            Service::Id
            | Service::Statistics
            | Service::SubscriptionCount
            | Service::Subscribers
            | Service::UserInfo
            | Service::Flush
            | Service::Silence
            | Service::History
            | Service::List
            | Service::NoJetstream
            | Service::Peer(_)
            | Service::OfferedToken
            | Service::Tokens(_) => return None,
        })
    }

    /// Like `content`, for a service about the account that the subject names.
    async fn account_content(
        &self,
        service: AccountService,
        message: &ReceivedMessage,
        mut options: Options,
    ) -> Option<Content> {
        let account = account_from_subject(&message.subject)?;
        let data = match service {
            AccountService::Page(page) => {
                options.arguments.insert("acc", vec![account.to_owned()]);
                if page == Page::Subsz {
                    options.arguments.insert("subs", vec!["true".to_owned()]);
                }
                return self.page(page, &options).await;
            }
            AccountService::Jetstream => {
                let arguments = &options.arguments;
                self.context.account_streams(account, arguments).await
            }
            AccountService::Info => self.context.account_details(account).await,
            // This subject also matches the service for all accounts, which responds instead.
            AccountService::Statistics if account == "PING" => return None,
            AccountService::Statistics => {
                return self.account_statistics(&options, Some(account)).await;
            }
            AccountService::Connections => return None,
        };
        Some(data.map_or_else(Content::NoData, Content::Data))
    }

    async fn page(&self, page: Page, options: &Options) -> Option<Content> {
        match self.context.render_page(page, &options.arguments).await {
            Ok(data) => data.map(Content::Data),
            Err(text) => Some(Content::NoData(text)),
        }
    }

    async fn account_statistics(
        &self,
        options: &Options,
        account: Option<&str>,
    ) -> Option<Content> {
        let requested_names = options.arguments.get("acc").cloned().unwrap_or_default();
        let names = account.map_or(requested_names, |name| vec![name.to_owned()]);
        let with_unused = !options.text("unused").is_empty();
        match self.context.account_statistics(&names, with_unused).await {
            Ok(page) => page.map(Content::Data),
            Err(text) => Some(Content::NoData(text)),
        }
    }

    fn id(&self) -> Vec<u8> {
        #[derive(Serialize)]
        struct Id<'a> {
            name: &'a str,
            host: &'a str,
            id: &'a str,
        }
        let info = &self.context.server_state().info;
        json(&Id {
            name: &info.server_name,
            host: &info.host,
            id: &info.server_id,
        })
    }

    /// Builds the server's statistics, to be published on `subject`.
    pub(super) async fn statistics(&self, subject: &str, body: &[u8]) -> Option<Publication> {
        let body = match self.parse_request(&catalogue::STATISTICS, body) {
            ParsedRequest::ForOtherServer => return None,
            ParsedRequest::Invalid(text) => self
                .envelope
                .build_response(&self.context, &Content::BadRequest(text)),
            ParsedRequest::Valid(_) => {
                let statistics = self.ok_or_log(self.context.statistics().await)?;
                let server = self.envelope.server_json(&self.context);
                json_object(&[("server", server), ("statsz", statistics)])
            }
        };
        Some(Publication::plain(subject, body))
    }

    async fn reload(&self) -> Content {
        let (reply, outcome) = oneshot::channel();
        (self.reload)(reply);
        match outcome.await {
            Ok(Ok(())) => Content::Done,
            Ok(Err(text)) => Content::Failed(text),
            Err(_) => Content::Failed("server is not running".to_owned()),
        }
    }

    async fn kick(&self, body: &[u8]) -> Content {
        let client = parse_client_id(body).unwrap_or(NO_CLIENT);
        match self.context.run_for_client(client, Command::Kick).await {
            Ok(CommandResponse::NoSuchClient) => {
                Content::Failed("no such client or leafnode id".to_owned())
            }
            Ok(_) => Content::Done,
            Err(text) => Content::Failed(text),
        }
    }

    async fn send_lame_duck(&self, body: &[u8]) -> Content {
        let client = parse_client_id(body).unwrap_or(NO_CLIENT);
        match self.context.run_for_client(client, Command::LameDuck).await {
            Ok(CommandResponse::NoSuchClient) => Content::Failed("no such client id".to_owned()),
            Ok(CommandResponse::NotReady) => Content::Failed(
                "client does not support Lame Duck Mode or is not ready to receive the notification"
                    .to_owned(),
            ),
            Ok(_) => Content::Done,
            Err(text) => Content::Failed(text),
        }
    }

    async fn move_connection(&self, options: &Options) -> Content {
        let number = |name| options.text(name).parse::<u64>();
        let target = match (number("cid"), number("rid")) {
            (Ok(cid), _) => Some(MoveTarget::Connection(ClientNumber(cid))),
            (Err(_), rid) => rid.ok().map(|rid| MoveTarget::Route(ClientNumber(rid))),
        };
        let (Some(target), Ok(shard)) = (target, number("shard")) else {
            let key = if number("rid").is_ok() { "rid" } else { "cid" };
            return Content::BadRequest(format!("{key} and shard are required"));
        };

        // Map an out-of-range number to a shard that does not exist.
        let shard = ShardId(u8::try_from(shard).unwrap_or(u8::MAX));
        match self.context.move_connection(target, shard).await {
            Ok(()) => Content::Done,
            Err(text) => Content::Failed(text),
        }
    }

    /// Builds the event with an account's client count, if it has any clients.
    async fn connections(&self, message: &ReceivedMessage) -> Option<Vec<u8>> {
        const REQUEST: RequestSchema = RequestSchema {
            name: "accNumConnsReq",
            fields: &[("acc", OptionType::Text, "acc")],
        };
        let name = account_from_subject(&message.subject)?;
        let options = match REQUEST.parse(&message.body) {
            Ok(options) => options,
            Err(error) => {
                self.reject_silently(&format!(
                    "Error unmarshalling account connections request message: {error}"
                ));
                return None;
            }
        };
        if options.arguments.contains_key("acc") && options.text("acc") != name {
            self.reject_silently("Error unmarshalled account does not match subject");
            return None;
        }

        let account = self.account_named(name)?;
        let stats = self.ok_or_log(self.context.account_stats(&[account]).await)?;
        let (_, stat) = stats.first()?;
        (stat.connections() > 0).then(|| self.account_event(stat))
    }

    /// Builds the event that reports an account's client count.
    pub(super) fn account_event(&self, stat: &AccountStat<'_>) -> Vec<u8> {
        let time = EnvelopeWriter::timestamp(&self.context);
        json(&AccountConnections {
            heading: EventHeader {
                kind: ACCOUNT_CONNECTIONS,
                id: &self.envelope.next_event_id(),
                timestamp: &time,
            },
            server: self.envelope.server_info(&self.context, &time),
            stat,
        })
    }

    async fn subscription_count(&self, body: &[u8]) -> Option<Vec<u8>> {
        const REQUEST: RequestSchema = RequestSchema {
            name: "accNumSubsReq",
            fields: &[
                ("acc", OptionType::Text, "acc"),
                ("subject", OptionType::Text, "subject"),
                ("queue", OptionType::Text, "queue"),
            ],
        };

        if body.is_empty() {
            self.reject_silently("request requires a body");
            return None;
        }
        let parsed = REQUEST.parse(body).and_then(|options| {
            let queue = BASE64.decode(options.text("queue").as_bytes());
            Ok((options, queue.map_err(|error| error.to_string())?))
        });
        let (options, queue) = match parsed {
            Ok(parsed) => parsed,
            Err(error) => {
                let text = format!("Error unmarshalling account nsubs request message: {error}");
                self.reject_silently(&text);
                return None;
            }
        };

        let account = self.account_named(options.text("acc"))?;
        let server_state = self.context.server_state();
        let has_clients = server_state.accounts.get(account)?.is_in_use();
        if !has_clients {
            return None;
        }
        let queue = Some(queue).filter(|queue| !queue.is_empty());
        let count = self
            .count_subscriptions(account, options.text("subject"), queue)
            .await?;
        Some(count.to_string().into_bytes())
    }

    async fn subscribers(&self, message: &ReceivedMessage) -> Option<Publication> {
        let requester = requester(&message.headers).ok()?;
        let name = match (&*requester.service, &*requester.account) {
            ("", "") => None,
            ("", account) => Some(account),
            (service, _) => Some(service),
        };
        let account = match name {
            Some(name) => self.account_named(name)?,
            None => self.context.server_state().options.system_account,
        };

        let text = String::from_utf8_lossy(&message.body);
        let mut words = text.trim().split(' ');
        let subject = words.next().unwrap_or_default();
        let queue = words.next().map(|queue| queue.as_bytes().to_vec());

        // Build the request that asks the other servers for their counts.
        let name = self.context.server_state().accounts.name(account);
        let mut fields = vec![("acc", json(&name)), ("subject", json(&subject))];
        if let Some(queue) = &queue {
            fields.push(("queue", json(&BASE64.encode(queue))));
        }
        let body = json_object(&fields);

        let count = match queue {
            // No queue group has an empty name, but nats-server searches for one anyway, and so
            // counts 0.
            Some(queue) if queue.is_empty() => 0,
            queue => self.count_subscriptions(account, subject, queue).await? as u64,
        };
        Some(Publication {
            subscriber_query: Some(SubscriberQuery {
                account,
                count,
                body,
            }),
            ..Publication::plain(&message.reply, json(&count))
        })
    }

    /// Counts an account's subscriptions that match `subject`. If `subject` has wildcards, counts
    /// the subscriptions whose subjects it covers instead.
    async fn count_subscriptions(
        &self,
        account: AccountId,
        subject: &str,
        queue: Option<Vec<u8>>,
    ) -> Option<usize> {
        let subject: Box<[u8]> = subject.as_bytes().into();
        let is_literal = Pattern::new(&subject).is_none_or(Pattern::is_literal);
        let (literal, pattern) = if is_literal {
            (Some(subject), None)
        } else {
            (None, Some(subject))
        };

        let filter = SubscriptionFilter {
            account: Some(account),
            subject: literal,
            subset_of: pattern,
            queue: queue.map(Into::into),
            ..SubscriptionFilter::default()
        };
        self.ok_or_log(self.context.count_subscriptions(filter).await)
    }

    async fn explain(&self, options: &Options) -> Content {
        let text = |name| options.text(name);
        let operation = match Operation::new(text("publish"), text("subscribe"), text("queue")) {
            Ok(operation) => operation,
            Err(error) => return Content::BadRequest(error),
        };
        let client = ClientNumber(text("cid").parse().unwrap_or_default());
        let command = |client| Command::Explain(client, operation.clone());
        match self.context.run_for_client(client, command).await {
            Ok(CommandResponse::Explained(explanation)) => Content::Data(json(&explanation)),
            Ok(_) => Content::Failed("no such client id".to_owned()),
            Err(text) => Content::Failed(text),
        }
    }

    /// Whether the requester is a client of another server. That server responds to requests about
    /// its own clients, but a subscription to `$SYS.>` draws the request here too.
    pub(super) fn is_remote_requester(&self, message: &ReceivedMessage) -> bool {
        let this_server = &self.context.server_state().info.server_name;
        requester(&message.headers)
            .is_ok_and(|client| client.id != 0 && client.server != *this_server)
    }

    async fn user_info(&self, message: &ReceivedMessage) -> Content {
        let Ok(requester) = requester(&message.headers) else {
            return Content::BadRequest(String::new());
        };

        let permissions = match requester.id {
            0 => Ok(CommandResponse::NoSuchClient),
            id => {
                self.context
                    .run_for_client(ClientNumber(id), Command::Permissions)
                    .await
            }
        };
        let (permissions, expires_at) = match permissions {
            Ok(CommandResponse::Permissions {
                allowed,
                expires_at,
            }) => (allowed, expires_at),
            Ok(_) => (None, None),
            Err(text) => return Content::Failed(text),
        };

        let account = self.context.account_named(&requester.account);
        let account_name = account.map_or("", |(_, account)| account.display_name());
        Content::Data(json(&UserInfo {
            user: &requester.user,
            account: &requester.account,
            account_name,
            user_name: &requester.name_tag,
            permissions: permissions.map(Into::into),
            expires: expires_at.and_then(|expires_at| nanos_until(expires_at, self.context.now())),
        }))
    }

    fn account_named(&self, name: &str) -> Option<AccountId> {
        self.context.account_named(name).map(|(id, _)| id)
    }

    /// Returns the result, or logs the error.
    pub(super) fn ok_or_log<T>(&self, outcome: Result<T, String>) -> Option<T> {
        outcome.map_err(|error| self.log_error(&error)).ok()
    }

    /// Logs and counts an invalid request without responding, as nats-server does.
    fn reject_silently(&self, text: &str) {
        self.envelope
            .count_rejection(SystemRejection::BadRequest, text);
        self.log_error(text);
    }

    pub(super) fn log_error(&self, text: &str) {
        let record = Record::new(Level::Error, format!("SYSTEM - {text}"));
        self.context.server_state().logger.log(record);
    }
}

fn services(context: &MonitorContext) -> Vec<(String, Service)> {
    let state = context.server_state();
    // In a cluster, the coordinator answers the system account's JetStream requests.
    let has_standalone_jetstream =
        state.options.jetstream.is_some() && !state.options.is_replicated();
    let mut all = catalogue::all(&state.info.server_id, has_standalone_jetstream);

    let token_services = claims::services(&state.options.auth);
    for (subject, service) in token_services {
        all.push(((*subject).to_owned(), Service::Tokens(*service)));
    }

    // These come last, because `add_services` appends them when a reload introduces the first leaf
    // node remote.
    if state.options.has_peers() {
        let info = &state.info;
        let subscriptions = catalogue::cluster_subscriptions(&info.server_id, &info.server_name);
        all.extend(subscriptions);
        all.push(("$SYS.REQ.FLUSH.*".to_owned(), Service::Flush));
        if state.options.trust().is_some() {
            let inbox = format!("{TOKENS_INBOX}{}", info.server_id);
            all.push((inbox, Service::OfferedToken));
        }
    }
    all
}

/// The options that a request to `service` accepts.
fn request_schema(service: Service) -> RequestSchema {
    match service {
        Service::Page(page) | Service::Account(AccountService::Page(page)) => {
            catalogue::page_schema(page)
        }
        Service::Console => catalogue::CONSOLE,
        Service::Profile => catalogue::PROFILE,
        Service::Explain => catalogue::EXPLAIN,
        Service::Move => catalogue::MOVE,
        Service::AllAccounts | Service::Account(AccountService::Statistics) => {
            catalogue::ACCOUNT_STATISTICS
        }
        Service::Account(AccountService::Info) => catalogue::ACCOUNT_INFO,
        Service::Account(AccountService::Jetstream) => catalogue::page_schema(Page::Jsz),
        _ => catalogue::FILTER_ONLY,
    }
}

/// The response to a profile request. Trunkline has no profiles.
fn profile(name: &str) -> Content {
    #[derive(Serialize)]
    struct Profile {
        profile: Option<()>,
        error: String,
    }
    let error = match name {
        "" => "Profile name not specified".to_owned(),
        name => format!("Profile {name:?} not found"),
    };
    Content::Data(json(&Profile {
        profile: None,
        error,
    }))
}

/// Extracts the account from `$SYS.REQ.ACCOUNT.<account>.<service>`.
pub(super) fn account_from_subject(subject: &str) -> Option<&str> {
    let tokens: Vec<&str> = subject.split('.').collect();
    match tokens[..] {
        [_, _, _, account, _] => Some(account),
        _ => None,
    }
}

/// Parses the client id from a request's body.
fn parse_client_id(body: &[u8]) -> Result<ClientNumber, String> {
    const REQUEST: RequestSchema = RequestSchema {
        name: "KickClientReq",
        fields: &[("cid", OptionType::Unsigned, "cid")],
    };
    if body.is_empty() {
        // Produce the parse error for an empty body.
        return json_errors::parse(body).map(|_| NO_CLIENT);
    }
    let options = REQUEST.parse(body)?;
    Ok(options.text("cid").parse().map_or(NO_CLIENT, ClientNumber))
}

/// Identifies the requester from the header that the broker adds to requests that pass through an
/// import. Requests from the system account itself do not have it.
///
/// # Errors
/// If the request has headers, but no valid `Nats-Request-Info`.
pub(super) fn requester(header_block: &[u8]) -> Result<ClientInfo, ()> {
    if header_block.is_empty() {
        return Ok(ClientInfo::default());
    }
    let found = headers::iter(header_block).find(|(name, _)| *name == REQUEST_INFO);
    let (_, value) = found.ok_or(())?;
    serde_json::from_slice(value).map_err(|_| ())
}

/// The encoding that the requester accepts, if it names one.
fn accepted_encoding(header_block: &[u8]) -> Option<Encoding> {
    let name = ACCEPT_ENCODING.as_bytes();
    let (_, value) = headers::iter(header_block).find(|(header, _)| *header == name)?;
    let value = String::from_utf8_lossy(value);
    (!value.is_empty()).then(|| Encoding::negotiate(&value))
}

/// No client has this number.
const NO_CLIENT: ClientNumber = ClientNumber(0);
const REQUEST_INFO: &[u8] = b"Nats-Request-Info";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_requester_is_read_from_the_headers() {
        assert_eq!(requester(b""), Ok(ClientInfo::default()));
        assert_eq!(requester(b"NATS/1.0\r\nA: b\r\n\r\n"), Err(()));
        assert_eq!(
            requester(b"NATS/1.0\r\nNats-Request-Info: {\r\n\r\n"),
            Err(())
        );
        let block = b"NATS/1.0\r\nNats-Request-Info: {\"acc\":\"A\",\"id\":7}\r\n\r\n";
        let info = requester(block).expect("introduced");
        assert_eq!((info.account.as_str(), info.id), ("A", 7));
    }

    #[test]
    fn a_body_names_a_client_by_number() {
        assert_eq!(parse_client_id(br#"{"cid":5}"#), Ok(ClientNumber(5)));
        assert_eq!(parse_client_id(b"{}"), Ok(NO_CLIENT));
        let text = parse_client_id(b"").expect_err("nothing");
        assert_eq!(text, "unexpected end of JSON input");
        assert!(parse_client_id(br#"{"cid":"5"}"#).is_err());
    }

    #[test]
    fn encodings_are_parsed_like_nats_servers() {
        let block = |value: &str| format!("NATS/1.0\r\nAccept-Encoding: {value}\r\n\r\n");
        for (value, encoding) in [
            ("gzip", Some(Encoding::Gzip)),
            ("GZIP, deflate", Some(Encoding::Gzip)),
            ("S2", Some(Encoding::Snappy)),
            ("deflate", Some(Encoding::Identity)),
            ("", None),
        ] {
            assert_eq!(
                accepted_encoding(block(value).as_bytes()),
                encoding,
                "{value}"
            );
        }
        assert_eq!(
            accepted_encoding(b"NATS/1.0\r\naccept-encoding: gzip\r\n\r\n"),
            None
        );
    }
}
