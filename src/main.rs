//! The broker's binary, which parses the command line and calls the library.

use std::ffi::OsString;
use std::io;
use std::process::ExitCode;
use trunkline::commands::output::{exit_status, show, show_error, show_line};
use trunkline::commands::{command_line, doctor, migrate, signal};
use trunkline::config::help::tls_help_text;
use trunkline::config::{
    Action, CommandLineError, FileRequest, Identity, Options, parse_command_line,
};
use trunkline::os::machine::{checksum, memory};
use trunkline::supervisor::config_file::ProcessConfigEnv;
use trunkline::supervisor::reload_check::{ReloadObstacle, check_reload};
use trunkline::supervisor::signals::Inbox;
use trunkline::supervisor::{self, config_file};

// Outboxes (the output buffers of connections) and payloads are often allocated on one core and
// freed on another, which mimalloc handles well. AddressSanitizer can only instrument the system
// allocator, so `scripts/sanitize` builds without mimalloc.
#[cfg(not(system_allocator))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    memory::disable_huge_pages();
    memory::limit_malloc_arenas();
    if let Some(function) = checksum::crc32c() {
        trunkline::log::install_crc32c(function);
    }

    let args: Vec<OsString> = std::env::args_os().collect();
    let (identity, arguments) = Identity::from_command_line(&args);
    let action = match parse_command_line(&identity, arguments, &ProcessConfigEnv) {
        Ok(action) => action,
        Err(error) => {
            show_error(error);
            return ExitCode::from(CommandLineError::EXIT_CODE);
        }
    };

    let status = match action {
        Action::Run(options) => run(&options, None, &identity, Inbox::open()),
        Action::Configure(request) => configure(&identity, &request),
        Action::Help(topic) => {
            command_line::show_help(&identity, &topic);
            ExitCode::SUCCESS
        }
        Action::TlsHelp => {
            show(tls_help_text());
            ExitCode::SUCCESS
        }
        Action::Version => {
            show_line(identity.version_line());
            ExitCode::SUCCESS
        }
        Action::Doctor {
            shards,
            memory_limit,
            pin,
            io,
            store,
            config,
        } => doctor::run(
            &identity,
            shards,
            memory_limit,
            pin,
            io,
            store.as_deref(),
            config.as_deref(),
        ),
        Action::Command { name, words: args } => {
            ExitCode::from(command_line::run(&identity, &name, &args))
        }
        Action::Signal(request) => match signal::send_signal(&identity, &request) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                show_error(format_args!("{}: {error}", identity.program));
                ExitCode::FAILURE
            }
        },
    };
    exit_status(status)
}

/// Runs the server with a configuration file, or only validates the file.
fn configure(identity: &Identity, request: &FileRequest) -> ExitCode {
    let program = &identity.program;
    // Opening the inbox installs the signal handlers. Do that first, since signals may arrive while
    // the file is being read.
    let inbox = (!request.check_only).then(Inbox::open);
    let configured = match request.configure(&ProcessConfigEnv) {
        Ok(configured) => configured,
        Err(errors) => {
            let errors = config_file::format_lines(&errors);
            show_error(format_args!("{program}: {errors}"));
            return ExitCode::FAILURE;
        }
    };

    // There is no signal inbox if the file is only being checked.
    let Some(inbox) = inbox else {
        return check(program, request, &configured.options);
    };
    for warning in &configured.warnings {
        show_error(warning);
    }
    run(&configured.options, Some(request), identity, inbox)
}

/// Validates the options of a file, and with `--test_reload` the switch to another file.
fn check(program: &str, request: &FileRequest, options: &Options) -> ExitCode {
    let warnings = match supervisor::check(options) {
        Ok(warnings) => warnings,
        Err(error) => {
            show_error(format_args!("{program}: {error}"));
            return ExitCode::FAILURE;
        }
    };

    for warning in warnings.into_iter().chain(migrate::warning(options)) {
        show_error(format_args!("{program}: warning: {warning}"));
    }
    let file = options.config_file.as_ref();
    for note in file.iter().flat_map(|file| &file.notes) {
        show_error(format_args!("{program}: warning: {note}"));
    }

    let digest = file.map_or("", |file| &file.digest);
    show_error(format_args!(
        "{program}: configuration file {} is valid ({digest})",
        request.path
    ));

    let Some(path) = &request.reload_path else {
        return ExitCode::SUCCESS;
    };
    let mut next = request.clone();
    next.path.clone_from(path);
    let (text, status) = match check_reload(options, &next) {
        Ok(()) => (format!("configuration file {path} can be reloaded"), 0),
        Err(ReloadObstacle::Invalid(reason)) => (reason, 1),
        Err(ReloadObstacle::NeedsRestart(reason)) => (reason, 3),
    };
    show_error(format_args!("{program}: {text}"));
    ExitCode::from(status)
}

fn run(
    options: &Options,
    request: Option<&FileRequest>,
    identity: &Identity,
    inbox: io::Result<Inbox>,
) -> ExitCode {
    match inbox {
        Ok(inbox) => ExitCode::from(supervisor::run(options, request, identity, inbox)),
        Err(error) => {
            let text = format!("could not install signal handlers: {error}");
            show_error(format_args!("{}: {text}", identity.program));
            ExitCode::FAILURE
        }
    }
}
