//! `CONNECT`: which user a client is, and whether it is let in.
//!
//! A bcrypt hash, an account that is not loaded and an auth callout take longer than a shard has
//! time. Meanwhile the session handles nothing: it keeps what the client has sent already, the rest
//! stays in the socket, and the time limit for logging in goes on. Afterwards the directory and the
//! time of that moment decide, not those of the `CONNECT`.
//!
//! nats-server allows more than one `CONNECT`. The subscriptions of the user before then end.

use super::Client;
use crate::session::close::CloseReason;
use crate::session::liveness::round_trip;
use crate::session::role::{Context, Handled};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::log::Level;
use trunkline_configuration::claims::authorization::Grant;
use trunkline_configuration::model::Secret;
use trunkline_protocols::protocol::dialect::Dialect;
use trunkline_protocols::protocol::reply::{self, quoted};
use trunkline_routing::auth::{
    CalloutRequest, Check, CheckResult, Claimant, Delegation, Directory, Identity, LoginFault,
    Name, OIDC_TOKEN_BYTES_MAX, Refusal, ReloadVerdict, Verdict,
};

/// How much longer than its callout a session waits. So the callout says why the login fails.
const CALLOUT_GRACE: Duration = Duration::from_secs(1);

/// How far a client has come with logging in.
#[derive(Debug)]
pub(super) struct Login {
    pub(super) stage: Stage,
    /// When the client must have logged in.
    pub(super) deadline: Option<Now>,
    /// When a token expires that the client has logged in with, and the reason to close it then.
    pub(super) ends: (Now, CloseReason),
    /// While the session waits for it, the intake is closed.
    check: Option<Box<PendingCheck>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Before `CONNECT`, on a server that wants credentials.
    Unauthorized,
    /// Before `CONNECT`, on a server that does not.
    Unconnected,
    Connected,
}

/// A check that is not finished.
#[derive(Debug)]
struct PendingCheck {
    awaited: Awaited,
    purpose: Purpose,
    fault_if_late: LoginFault,
    /// Dropping it cancels the check.
    _claimant: Arc<Claimant>,
}

/// What the session waits for, with what it needs to go on.
#[derive(Debug)]
enum Awaited {
    /// The user that the client is if its password or its token is right, and the directory that
    /// has said so. A reload may bring another directory meanwhile.
    Password(Identity, Arc<Directory>),
    /// The account of the client's token.
    Account,
    Callout(Box<Delegation>),
    /// The account into which a callout has put the client.
    GrantedAccount(Box<Delegation>, Box<Grant>),
}

/// Whether the server has looked for the account of this login, and what it has found.
type Search = Option<Result<(), String>>;

/// Why credentials are being checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The client wants to be let in.
    Admission,
    /// The same for a client that has sent no `CONNECT`.
    AdmissionWithoutConnect,
    /// The client is connected, and its user has another password since a reload.
    Confirmation,
}

impl Login {
    pub(super) fn new(directory: &Directory) -> Login {
        Login {
            stage: if directory.wants_credentials() {
                Stage::Unauthorized
            } else {
                Stage::Unconnected
            },
            deadline: None,
            ends: (Now::NEVER, CloseReason::UserExpired),
            check: None,
        }
    }
}

impl Client {
    pub(super) fn connect(&mut self, json: &[u8], context: &mut Context<'_>) -> Handled {
        if self.is_leaf() {
            self.hear_leaf_connect(json, context)?;
        }
        self.active_at = context.now;
        let endpoint = &mut self.user.endpoint;
        // `CONNECT` answers the `INFO` that was sent when the connection began.
        endpoint.round_trip = round_trip(endpoint.started_at, context.now);
        let options = &mut self.user.profile.options;
        if let Err(error) = options.merge(json) {
            let text = format!("invalid CONNECT: {error}");
            self.user.endpoint.log_seldom(&text, context);
            return Err(CloseReason::ProtocolViolation);
        }
        if let Some(introduction) = &self.user.endpoint.introduction {
            options.fill_in(&introduction.cookies);
        }
        if !context
            .settings
            .directory(self.user.endpoint.kind)
            .takes_tokens()
        {
            options.jwt = Secret::default();
        }
        let dialect = if options.headers && context.settings.headers {
            Dialect::Hmsg
        } else {
            Dialect::Msg
        };
        let slot = self.user.endpoint.id.slot;
        context.router.outboxes.set_dialect(slot, dialect);
        self.log_in(context)
    }

    /// The limit of a line before the login. A token of OpenID Connect may be longer than
    /// `max_control_line`, and some clients send it in two fields.
    pub(super) fn connect_line_max(&self, context: &Context<'_>) -> usize {
        let has_oidc = context
            .settings
            .directory(self.user.endpoint.kind)
            .has_oidc();
        context.settings.control_line_max + usize::from(has_oidc) * 2 * OIDC_TOKEN_BYTES_MAX
    }

    /// The cause of a timeout of the login, if the client waits for a check.
    pub(crate) fn fault_if_late(&self) -> Option<LoginFault> {
        self.login.check.as_ref().map(|check| check.fault_if_late)
    }

    /// The client has said who it is.
    pub(super) fn log_in(&mut self, context: &mut Context<'_>) -> Handled {
        let deadline = self.login.deadline.take();
        self.prove(Purpose::Admission, context)?;
        if self.intake.is_checking() && self.login.deadline.is_none() {
            let timeout = context.settings.auth_timeout(self.user.endpoint.kind);
            let within = || context.now.after(timeout);
            self.login.deadline = Some(deadline.unwrap_or_else(within));
            context.requests.changed.push(self.user.endpoint.id);
        }
        Ok(())
    }

    /// Whether a `CONNECT` has to wait because subscriptions of the user before have to end, and
    /// are too many for one turn. Then the session falls behind, and sees the `CONNECT` again when
    /// it goes on.
    pub(super) fn must_end_first(&mut self, context: &mut Context<'_>) -> bool {
        if self.login.stage != Stage::Connected {
            return false;
        }
        let traced = Some(&self.user.endpoint);
        let have_ended = self.user.member.subscriptions.end_some(traced, context);
        if !have_ended {
            self.intake.fall_behind();
        }
        !have_ended
    }

    /// Finds out which user the client is. If that needs a check, it is known later.
    pub(super) fn prove(&mut self, purpose: Purpose, context: &mut Context<'_>) -> Handled {
        self.examine(None, purpose, context)
    }

    fn examine(&mut self, search: Search, purpose: Purpose, context: &mut Context<'_>) -> Handled {
        let directory = context.settings.directory(self.user.endpoint.kind);
        self.take_user_of_certificate(directory, context);
        self.pay_for_signatures(directory, context);
        let verdict = self.user.claim(context, |claim| directory.examine(claim));
        if directory.has_oidc() {
            let options = &self.user.profile.options;
            let fields = [&options.token, &options.password, &options.jwt];
            let bytes: usize = fields.iter().map(|it| it.expose_bytes().len()).sum();
            context.router.charge(bytes * price::JSON_BYTE);
        }
        if directory.takes_tokens() && !matches!(verdict, Verdict::Granted(_)) {
            context.router.charge(price::TEMPLATES);
        }
        match verdict {
            Verdict::Granted(identity) => self.proven(identity, purpose, context),
            Verdict::Check(mut check, identity) => {
                check.come_from(self.user.endpoint.address.source());
                let awaited = Awaited::Password(identity, Arc::clone(directory));
                let claimant = check.claim();
                self.wait(Check::Password(check), awaited, claimant, purpose, context)
            }
            Verdict::Unverified(check, identity) => {
                let awaited = Awaited::Password(identity, Arc::clone(directory));
                self.wait(
                    Check::Token(check),
                    awaited,
                    Arc::new(Claimant),
                    purpose,
                    context,
                )
            }
            Verdict::Delegated(delegation) => self.delegate(delegation, purpose, context),
            Verdict::Refused(refusal) => match account_to_load(refusal, search) {
                Ok(check) => self.wait(
                    check,
                    Awaited::Account,
                    Arc::new(Claimant),
                    purpose,
                    context,
                ),
                Err(refusal) => Err(self.user.refuse_claim(refusal, context)),
            },
        }
    }

    fn pay_for_signatures(&self, directory: &Directory, context: &mut Context<'_>) {
        let options = &self.user.profile.options;
        for signed in [&options.signature, &options.jwt] {
            if !signed.is_empty() {
                context.router.charge(price::SIGNATURE);
            }
        }
        if !options.proxy_signature.is_empty() {
            context
                .router
                .charge(directory.proxy_count() * price::SIGNATURE);
        }
    }

    /// Asks the service of an auth callout. It has the whole time limit, as in nats-server.
    fn delegate(
        &mut self,
        delegation: Box<Delegation>,
        purpose: Purpose,
        context: &mut Context<'_>,
    ) -> Handled {
        let shown = delegation.shown.as_ref();
        if shown.is_some_and(|user| user.subscriptions_max == Some(0)) {
            return Err(self.user.refuse_subscriptions(context));
        }
        let timeout = context.settings.auth_timeout(self.user.endpoint.kind);
        self.login.deadline = Some(context.now.after(timeout + CALLOUT_GRACE));
        context.requests.changed.push(self.user.endpoint.id);
        let claimant = Arc::new(Claimant);
        let check = Check::Callout(Box::new(CalloutRequest {
            about: self.introduce(&delegation, context.settings),
            delegation: Delegation::clone(&delegation),
            timeout,
            claimant: Arc::downgrade(&claimant),
        }));
        self.wait(
            check,
            Awaited::Callout(delegation),
            claimant,
            purpose,
            context,
        )
    }

    /// The service of an auth callout wants to let the client in.
    fn accept(
        &mut self,
        (delegation, grant): (Box<Delegation>, Box<Grant>),
        search: Search,
        purpose: Purpose,
        context: &mut Context<'_>,
    ) -> Handled {
        let directory = context.settings.directory(self.user.endpoint.kind);
        self.pay_for_signatures(directory, context);
        let accepted = self.user.claim(context, |claim| {
            directory.accept(&grant, &delegation, claim)
        });
        match accepted.map_err(|refusal| account_to_load(refusal, search)) {
            Ok(identity) => self.proven(identity, purpose, context),
            Err(Ok(check)) => {
                let awaited = Awaited::GrantedAccount(delegation, grant);
                self.wait(check, awaited, Arc::new(Claimant), purpose, context)
            }
            Err(Err(refusal)) => {
                Err(self
                    .user
                    .refuse_delegated(refusal, delegation.account, context))
            }
        }
    }

    /// Where certificates stand for users, the certificate says which user the client is, whatever
    /// `CONNECT` says.
    fn take_user_of_certificate(&mut self, directory: &Directory, context: &mut Context<'_>) {
        let certified = self.user.claim(context, |claim| directory.certified(claim));
        let Some((user, lines)) = certified else {
            return;
        };
        let secured = self.user.profile.secured();
        if secured.is_some_and(|secured| secured.peer.len() > 1) {
            let text = "Multiple peer certificates found, selecting first";
            context.log.debug(|| self.user.endpoint.line(text));
        }
        for line in lines {
            context.log.debug(|| self.user.endpoint.line(&line));
        }
        let Some(user) = user else {
            return;
        };
        let said = &mut self.user.profile.options.user;
        if !said.is_empty() {
            let said = quoted(said.as_bytes());
            let text = format!("User {said} found in connect proto, but user required from cert");
            context.log.add(Level::Warn, text);
        }
        let user: &str = user.as_ref();
        *said = user.into();
    }

    /// Hands a check to the shard, and waits for its result.
    fn wait(
        &mut self,
        check: Check,
        awaited: Awaited,
        claimant: Arc<Claimant>,
        purpose: Purpose,
        context: &mut Context<'_>,
    ) -> Handled {
        self.login.check = Some(Box::new(PendingCheck {
            awaited,
            purpose,
            fault_if_late: check.fault_if_late(),
            _claimant: claimant,
        }));
        self.intake.begin_check();
        context.requests.checks.push((self.user.endpoint.id, check));
        Ok(())
    }

    /// Goes on after a check, first with the `CONNECT` and then with the bytes that came meanwhile.
    pub(super) fn end_check(&mut self, result: CheckResult, context: &mut Context<'_>) -> Handled {
        let Some(check) = self.login.check.take() else {
            return Ok(());
        };
        self.intake.end_check();
        let purpose = check.purpose;
        match (check.awaited, result) {
            (Awaited::Password(identity, before), CheckResult::Password(is_right)) => {
                self.conclude((&identity, &before), is_right, purpose, context)
            }
            (Awaited::Password(identity, before), CheckResult::Token(Ok(()))) => {
                self.conclude((&identity, &before), true, purpose, context)
            }
            (Awaited::Password(..), CheckResult::Token(Err(refusal))) => {
                Err(self.user.refuse_claim(refusal, context))
            }
            (Awaited::Account, CheckResult::Account(found)) => {
                self.examine(Some(found), purpose, context)
            }
            (Awaited::Callout(delegation), CheckResult::Callout(Ok(grant))) => {
                self.accept((delegation, grant), None, purpose, context)
            }
            (Awaited::Callout(delegation), CheckResult::Callout(Err(refusal))) => Err(self
                .user
                .refuse_delegated(refusal, delegation.account, context)),
            (Awaited::GrantedAccount(delegation, grant), CheckResult::Account(found)) => {
                self.accept((delegation, grant), Some(found), purpose, context)
            }
            // The result of another kind of check proves nothing.
            _ => Err(CloseReason::AuthenticationFailure(LoginFault::Credentials)),
        }?;
        self.go_on(context)
    }

    /// A password has been compared. If there is another directory by now, that one decides.
    fn conclude(
        &mut self,
        (identity, before): (&Identity, &Arc<Directory>),
        is_right: bool,
        purpose: Purpose,
        context: &mut Context<'_>,
    ) -> Handled {
        let directory = context.settings.directory(self.user.endpoint.kind);
        let verdict = if Arc::ptr_eq(directory, before) {
            ReloadVerdict::Same
        } else {
            self.user.claim(context, |claim| {
                directory.reload_verdict(before, identity, claim)
            })
        };
        let identity = match verdict {
            ReloadVerdict::Unproven => return self.prove(purpose, context),
            ReloadVerdict::Gone if purpose == Purpose::Confirmation => {
                return Err(CloseReason::Reconfigured);
            }
            ReloadVerdict::Same if is_right => identity.clone(),
            ReloadVerdict::Changed(identity) if is_right => identity,
            ReloadVerdict::Same
            | ReloadVerdict::Changed(_)
            | ReloadVerdict::Gone
            | ReloadVerdict::Evicted(_) => {
                return Err(self.user.refuse_claim(Refusal::Credentials(""), context));
            }
        };
        self.proven(identity, purpose, context)
    }

    fn proven(
        &mut self,
        identity: Identity,
        purpose: Purpose,
        context: &mut Context<'_>,
    ) -> Handled {
        if let (Some(Name::Token(_)), Some(permissions)) = (&identity.name, &identity.permissions) {
            context
                .router
                .charge(permissions.size() * price::PERMISSION);
        }
        self.login.deadline = None;
        match purpose {
            Purpose::Admission => self.admit(identity, context),
            Purpose::AdmissionWithoutConnect => self.admit_without_connect(identity, context),
            Purpose::Confirmation => self.stay_as(identity, context),
        }
    }

    /// The first operation is not `CONNECT`. That is allowed if the configuration has a user for
    /// clients without credentials. The client passes the same checks as with an empty `CONNECT`,
    /// and may have to wait for one.
    #[cold]
    pub(super) fn begin_without_connect(
        &mut self,
        letter: u8,
        context: &mut Context<'_>,
    ) -> Handled {
        if self.is_leaf() {
            return self.allow_before_leaf_connect(letter, context);
        }
        let kind = self.user.endpoint.kind;
        let directory = context.settings.directory(kind);
        if !directory.takes_clients_without_connect(kind) {
            return Err(self.user.refuse(Refusal::Credentials(""), context));
        }
        self.prove(Purpose::AdmissionWithoutConnect, context)
    }

    fn admit_without_connect(&mut self, identity: Identity, context: &mut Context<'_>) -> Handled {
        self.login.stage = Stage::Connected;
        self.enter(identity, context)
    }

    /// Makes the client this user, until a token of the user expires.
    fn enter(&mut self, identity: Identity, context: &mut Context<'_>) -> Handled {
        if self.user.endpoint.kind.is_leaf() && identity.has_grants() {
            let why = "A leaf node cannot be a user with grants: give them to its own clients";
            return Err(self.user.refuse(
                Refusal::Forbidden(LoginFault::Restricted, why.to_owned()),
                context,
            ));
        }
        self.user.act_as(identity, context)?;
        self.begin_flow_rules(context);
        if self.user.member.rules.subscriptions_max == Some(0) {
            return Err(self.user.refuse_subscriptions(context));
        }
        self.login.ends = self.user.end(context);
        context.requests.changed.push(self.user.endpoint.id);
        self.user.report_connected(context);
        // What the client has sent meanwhile would be handled before the timer.
        match self.login.ends {
            (at, reason) if at <= context.now => Err(reason),
            _ => Ok(()),
        }
    }

    /// Lets the client in.
    fn admit(&mut self, identity: Identity, context: &mut Context<'_>) -> Handled {
        let options = &self.user.profile.options;
        if !options.account.is_empty() || options.new_account {
            return Err(self.user.refuse(Refusal::Credentials(""), context));
        }
        self.enter(identity, context)?;
        if self.is_leaf() {
            self.admit_leaf(context);
            return Ok(());
        }

        if self.login.stage != Stage::Connected {
            self.login.stage = Stage::Connected;
            let party = self.user.profile.party(&context.settings.accounts);
            self.user.endpoint.party = Some(Arc::new(party));
        }
        if self.device.is_some() {
            return self.admit_device(context);
        }
        let interval = context.settings.ping_interval(self.user.endpoint.kind);
        self.liveness.expect_first_ping(context.now, interval);
        let options = &self.user.profile.options;
        if !(0..=1).contains(&options.protocol) {
            return Err(self
                .user
                .refuse_options(CloseReason::BadClientProtocolVersion, context));
        }
        if options.no_responders && !(options.headers && context.settings.headers) {
            return Err(self
                .user
                .refuse_options(CloseReason::NoRespondersRequiresHeaders, context));
        }
        if options.verbose {
            self.user.endpoint.send(reply::OK, context);
        }
        Ok(())
    }
}

/// The check that may lift a refusal. A login looks for its account once.
fn account_to_load(refusal: Refusal, search: Search) -> Result<Check, Refusal> {
    match (refusal, search) {
        (Refusal::NoAccount { key: Some(key), .. }, None) => Ok(Check::Account(key)),
        (Refusal::NoAccount { key, .. }, Some(Err(why))) => Err(Refusal::NoAccount { key, why }),
        (refusal, _) => Err(refusal),
    }
}
