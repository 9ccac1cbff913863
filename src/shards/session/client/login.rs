//! Handles `CONNECT`: authenticates a client and decides whether to admit it.
//!
//! Verifying a bcrypt hash, loading an account and an auth callout all take too long for a shard,
//! and run asynchronously. Meanwhile the session handles nothing: it buffers what the client has
//! already sent, the rest stays in the socket, and the authentication timeout keeps running. The
//! result is evaluated against the directory (the configured users) and the time at completion, not
//! those of the `CONNECT`.
//!
//! nats-server allows more than one `CONNECT`. A new one ends the previous user's subscriptions.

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
    CalloutRequest, Check, CheckResult, Claimant, Delegation, Directory, Identity, LoginFailure,
    Name, OIDC_TOKEN_BYTES_MAX, Refusal, ReloadVerdict, Verdict,
};

/// How much longer a session waits than its callout does, so that the callout reports why the login
/// failed.
const CALLOUT_GRACE: Duration = Duration::from_secs(1);

/// The login state of a client.
#[derive(Debug)]
pub(super) struct Login {
    pub(super) stage: Stage,
    /// The authentication deadline.
    pub(super) deadline: Option<Now>,
    /// When a JWT that the client logged in with expires, and the close reason to use then.
    pub(super) ends: (Now, CloseReason),
    /// The check in flight. No input is handled while there is one.
    check: Option<Box<PendingCheck>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Before `CONNECT`, on a server that requires credentials.
    Unauthorized,
    /// Before `CONNECT`, on a server that requires none.
    Unconnected,
    Connected,
}

/// An asynchronous login check in flight.
#[derive(Debug)]
struct PendingCheck {
    awaited: Awaited,
    purpose: Purpose,
    fault_if_late: LoginFailure,
    /// Dropping this handle cancels the check.
    _claimant: Arc<Claimant>,
}

/// What the session is waiting for, with the state that it needs to resume.
#[derive(Debug)]
enum Awaited {
    /// The client's identity if its password or token is correct, and the directory that it came
    /// from. A reload may replace the directory in the meantime.
    Password(Identity, Arc<Directory>),
    /// The account of the client's JWT.
    Account,
    Callout(Box<Delegation>),
    /// The account to which a callout assigned the client.
    GrantedAccount(Box<Delegation>, Box<Grant>),
}

/// The result of loading this login's account, or `None` if that has not been tried.
type Search = Option<Result<(), String>>;

/// Why credentials are being checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The client is logging in.
    Admission,
    /// The client is logging in without having sent `CONNECT`.
    AdmissionWithoutConnect,
    /// The client is connected, but a reload changed its user's password.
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
            self.handle_leaf_connect(json, context)?;
        }
        self.active_at = context.now;
        let endpoint = &mut self.user.endpoint;
        // `CONNECT` responds to the `INFO` that was sent when the connection began, so the elapsed
        // time is one round trip.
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

    /// Maximum control line length before login. An OpenID Connect token may exceed
    /// `max_control_line`, and some clients send it in two fields.
    pub(super) fn connect_line_max(&self, context: &Context<'_>) -> usize {
        let has_oidc = context
            .settings
            .directory(self.user.endpoint.kind)
            .has_oidc();
        context.settings.control_line_max + usize::from(has_oidc) * 2 * OIDC_TOKEN_BYTES_MAX
    }

    /// The cause to report if the login times out during a check.
    pub(crate) fn fault_if_late(&self) -> Option<LoginFailure> {
        self.login.check.as_ref().map(|check| check.fault_if_late)
    }

    /// Starts the login, once the client has presented its credentials.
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

    /// Whether a `CONNECT` must wait because the previous user has too many subscriptions to end
    /// within the current work budget. If so, the session yields, and reparses the `CONNECT` when
    /// it resumes.
    pub(super) fn must_unsubscribe_first(&mut self, context: &mut Context<'_>) -> bool {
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

    /// Authenticates the client. If that needs an asynchronous check, the result arrives later.
    pub(super) fn prove(&mut self, purpose: Purpose, context: &mut Context<'_>) -> Handled {
        self.examine(None, purpose, context)
    }

    fn examine(&mut self, search: Search, purpose: Purpose, context: &mut Context<'_>) -> Handled {
        let directory = context.settings.directory(self.user.endpoint.kind);
        self.take_user_of_certificate(directory, context);
        self.charge_for_signatures(directory, context);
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
                check.set_login_source(self.user.endpoint.address.source());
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

    fn charge_for_signatures(&self, directory: &Directory, context: &mut Context<'_>) {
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

    /// Sends the login to the auth callout service, which gets the full timeout, as in nats-server.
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

    /// Handles a callout's response that admits the client.
    fn accept(
        &mut self,
        delegation: Box<Delegation>,
        grant: Box<Grant>,
        search: Search,
        purpose: Purpose,
        context: &mut Context<'_>,
    ) -> Handled {
        let directory = context.settings.directory(self.user.endpoint.kind);
        self.charge_for_signatures(directory, context);
        let accepted = self.user.claim(context, |claim| {
            directory.accept(&grant, &delegation, claim)
        });
        // `Err(Ok(_))` means that the granted account must be loaded first.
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

    /// If certificates are mapped to users, takes the user from the certificate, whatever `CONNECT`
    /// says.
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

    /// Resumes after a check: first the `CONNECT`, then the input received in the meantime.
    pub(super) fn end_check(&mut self, result: CheckResult, context: &mut Context<'_>) -> Handled {
        let Some(check) = self.login.check.take() else {
            return Ok(());
        };
        self.intake.end_check();
        let purpose = check.purpose;
        match (check.awaited, result) {
            (Awaited::Password(identity, before), CheckResult::Password(is_right)) => {
                self.conclude(&identity, &before, is_right, purpose, context)
            }
            (Awaited::Password(identity, before), CheckResult::Token(Ok(()))) => {
                self.conclude(&identity, &before, true, purpose, context)
            }
            (Awaited::Password(..), CheckResult::Token(Err(refusal))) => {
                Err(self.user.refuse_claim(refusal, context))
            }
            (Awaited::Account, CheckResult::Account(found)) => {
                self.examine(Some(found), purpose, context)
            }
            (Awaited::Callout(delegation), CheckResult::Callout(Ok(grant))) => {
                self.accept(delegation, grant, None, purpose, context)
            }
            (Awaited::Callout(delegation), CheckResult::Callout(Err(refusal))) => Err(self
                .user
                .refuse_delegated(refusal, delegation.account, context)),
            (Awaited::GrantedAccount(delegation, grant), CheckResult::Account(found)) => {
                self.accept(delegation, grant, Some(found), purpose, context)
            }
            // A result of the wrong kind proves nothing.
            _ => Err(CloseReason::AuthenticationFailure(
                LoginFailure::Credentials,
            )),
        }?;
        self.go_on(context)
    }

    /// Handles the result of a password check. If a reload has replaced the directory, the new one
    /// decides.
    fn conclude(
        &mut self,
        identity: &Identity,
        before: &Arc<Directory>,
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

    /// Handles a first operation other than `CONNECT`, which is allowed if the configuration has a
    /// user for clients without credentials. The client passes the same checks as with an empty
    /// `CONNECT`, and may have to wait for an asynchronous check.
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
        if !directory.allows_clients_without_connect(kind) {
            return Err(self.user.refuse(Refusal::Credentials(""), context));
        }
        self.prove(Purpose::AdmissionWithoutConnect, context)
    }

    fn admit_without_connect(&mut self, identity: Identity, context: &mut Context<'_>) -> Handled {
        self.login.stage = Stage::Connected;
        self.enter(identity, context)
    }

    /// Binds the client to `identity`, until one of the user's JWTs expires.
    fn enter(&mut self, identity: Identity, context: &mut Context<'_>) -> Handled {
        if self.user.endpoint.kind.is_leaf() && identity.has_grants() {
            let why = "A leaf node cannot be a user with grants: give them to its own clients";
            return Err(self.user.refuse(
                Refusal::Forbidden(LoginFailure::Restricted, why.to_owned()),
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
        // Check the expiry now, since buffered input would be handled before the timer fires.
        match self.login.ends {
            (at, reason) if at <= context.now => Err(reason),
            _ => Ok(()),
        }
    }

    /// Admits the client.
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

/// Turns a rejection for an unknown account into a request to load it. A login tries that only
/// once.
fn account_to_load(refusal: Refusal, search: Search) -> Result<Check, Refusal> {
    match (refusal, search) {
        (Refusal::NoAccount { key: Some(key), .. }, None) => Ok(Check::Account(key)),
        (Refusal::NoAccount { key, .. }, Some(Err(why))) => Err(Refusal::NoAccount { key, why }),
        (refusal, _) => Err(refusal),
    }
}
