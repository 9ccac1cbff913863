//! `trunkline explain`: explains why a user is allowed or denied a publish or a subscription.
//! *Control path*, outside the broker process.

use super::output::{show, show_error};
use crate::description::{Description, config, option};
use crate::jwt;
use clap::{Arg, ArgMatches};
use std::sync::Arc;
use std::time::Duration;
use trunkline_configuration::claims::{Token, extract_token};
use trunkline_configuration::config::{FileRequest, Identity};
use trunkline_configuration::model::{ConnectionType, Trust};
use trunkline_os::clock::unix_seconds;
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_routing::auth::{Explanation, Operation};
use trunkline_server::lookup::TokenSource;
use trunkline_server::supervisor::accounts::load_now;
use trunkline_server::supervisor::config_file::ProcessConfigEnv;
use trunkline_server::supervisor::process;
use trunkline_shards::account_loader::AccountLoader;
use trunkline_shards::grants::explain;
use trunkline_shards::session::settings::Settings;

pub(crate) const DESCRIPTION: Description = Description {
    name: "explain",
    summary: "Explain why a user may or may not publish or subscribe",
    details: "Reads the configuration, and needs no running server. Exits with 0 if allowed, 1\n\
              if denied, and 2 on error.",
    usages: &[
        "-c FILE --user USER --publish SUBJECT",
        "-c FILE --user USER --subscribe SUBJECT [--queue NAME]",
    ],
    examples: &[(
        "Find the rule that denies a message",
        "explain -c nats.conf --user ann --publish orders.7.refund",
    )],
    arguments,
    commands: &[],
};

fn arguments() -> Vec<Arg> {
    let user = "Name, nkey or OIDC token; in operator mode, a token or a .creds file";
    vec![
        config("Configuration of the server").required(true),
        option("user", "USER", user).required(true),
        option("publish", "SUBJECT", "Subject of a message"),
        option("subscribe", "SUBJECT", "Subject of a subscription"),
        option("queue", "NAME", "Queue group of the subscription"),
    ]
}

/// Returns the exit code of the process: 0 for allowed, 1 for denied, 2 after an error.
pub fn run(identity: &Identity, args: &[String]) -> u8 {
    let command = DESCRIPTION.to_clap(&identity.program);
    match explanation(&command.get_matches_from(args)) {
        Ok(explanation) => {
            show(&explanation);
            u8::from(!explanation.allowed)
        }
        Err(reason) => {
            show_error(format_args!("{}: {reason}", identity.program));
            2
        }
    }
}

fn explanation(arguments: &ArgMatches) -> Result<Explanation, String> {
    let text = |name| arguments.get_one::<String>(name).map_or("", String::as_str);
    let operation = Operation::new(text("publish"), text("subscribe"), text("queue"))?;

    let configured = FileRequest::from_path(text("config")).configure(&ProcessConfigEnv);
    let options = configured
        .map_err(|errors| trunkline_server::supervisor::config_file::format_lines(&errors))?
        .options;
    let info = ServerInfo::new(&options, "");
    let mut settings =
        Settings::new(&options, info, process::nonce_key()?).map_err(|error| error.to_string())?;

    let mut user = text("user").to_owned();
    if let Some(trust) = options.trust() {
        user = extract_token(&jwt::text(&user)?).to_owned();
        load_user_account(&user, trust, &mut settings)?;
    }

    let now = Duration::from_secs(unix_seconds().unsigned_abs());
    let identity = settings
        .directory(ConnectionType::Standard)
        .identity_of(&user, now)
        .map_err(|rejection| rejection.to_string())?;
    let account = settings
        .accounts
        .get(identity.account)
        .ok_or("the user has no account")?;

    Ok(explain(
        &identity,
        account,
        &settings.accounts,
        &options,
        &operation,
    ))
}

/// In operator mode, loads the account that the user's JWT names into `settings`.
fn load_user_account(
    user_token: &str,
    trust: &Arc<Trust>,
    settings: &mut Settings,
) -> Result<(), String> {
    let user_token =
        Token::user(user_token).map_err(|error| format!("the user's token: {error}"))?;
    let source = TokenSource::new(trust)?;
    let preloaded = source.preload(user_token.account())?;
    let mut loader = AccountLoader::<()>::new(&settings.options);
    loader.set_now(unix_seconds());
    loader.update(preloaded.map_or_else(|| source.read(user_token.account()), Ok)?);
    load_now(&mut loader, &source, settings)
}
