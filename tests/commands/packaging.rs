//! The content of packages and images: their configuration is valid on both servers, the systemd
//! unit uses existing settings, and the image suits users of nats-server's.
//! `scripts/packaging/check` tests what needs systemd or containers.

use crate::support::{Folder, Launch};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

fn packaged(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/packaging");
    folder.join(name)
}

/// The configuration with all commented options: each must work without its `# `.
fn with_all_it_offers(config: &str) -> String {
    let uncommented = |line: &str| {
        let offered = line.strip_prefix("# ").unwrap_or_default();
        let is_option = offered.starts_with([' ', '}', ']'])
            || offered.split_once([':', '{']).is_some_and(|(key, _)| {
                let is_key = |c: char| c.is_ascii_lowercase() || c == '_';
                !key.is_empty() && key.trim_end().chars().all(is_key)
            });
        if is_option {
            offered.to_owned()
        } else {
            line.to_owned()
        }
    };
    config
        .lines()
        .map(|line| uncommented(line) + "\n")
        .collect()
}

fn verdict(launch: &Launch, config: &Path) -> (bool, String) {
    let mut command = launch.command();
    let output = command
        .arg("-t")
        .arg("-c")
        .arg(config)
        .output()
        .expect("the program runs");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.success(), said)
}

#[test]
fn the_installed_configurations_are_valid() {
    let reference = Launch::nats_server().expect("nats-server is installed");
    // The image's file has a console, which nats-server lacks.
    for (launch, config) in [
        (Launch::trunkline(1), "trunkline.conf"),
        (reference, "trunkline.conf"),
        (Launch::trunkline(1), "image.conf"),
    ] {
        let (is_valid, said) = verdict(&launch, &packaged(config));
        assert!(is_valid, "{config}: {said}");
    }
}

#[test]
fn commented_options_are_valid() {
    let config = fs::read_to_string(packaged("trunkline.conf")).expect("a file");
    // The user must complete the hashes.
    let whole = with_all_it_offers(&config).replace("$…", &format!("${}", ".".repeat(53)));
    for offered in [
        "\nauthorization {",
        "\nlame_duck_duration: \"2m\"",
        "\nlog_file:",
        "\naccounts {",
        "\ntls {",
    ] {
        assert!(whole.contains(offered), "{offered} is not in {whole}");
    }
    // The configuration names users in one of these blocks, and certificates that do not exist
    // here.
    let folder = Folder::create().expect("the folder is created");
    for left_out in ["accounts", "authorization"] {
        let config = without_block(&without_block(&whole, left_out), "tls");
        let file = folder.path().join("trunkline.conf");
        fs::write(&file, config).expect("the file is written");
        for launch in [
            Launch::trunkline(1),
            Launch::nats_server().expect("nats-server is installed"),
        ] {
            let (is_valid, said) = verdict(&launch, &file);
            assert!(is_valid, "{said}");
        }
    }
}

/// Removes the lines from `name {` to the brace on a line of its own.
fn without_block(config: &str, name: &str) -> String {
    let begins = format!("{name} {{");
    let mut is_inside = false;
    let mut rest = String::new();
    for line in config.lines() {
        is_inside |= line.starts_with(&begins);
        if !is_inside {
            rest.push_str(line);
            rest.push('\n');
        }
        is_inside &= line != "}";
    }
    rest
}

#[test]
fn systemd_accepts_the_unit() {
    let folder = Folder::create().expect("the folder is created");
    let unit = fs::read_to_string(packaged("trunkline.service")).expect("a file");
    // The test installs nothing: replace the path of the program, and remove the manual.
    let unit = unit
        .replace("/usr/bin/trunkline", env!("CARGO_BIN_EXE_trunkline"))
        .replace("Documentation=", "#");
    let file = folder.path().join("trunkline.service");
    fs::write(&file, &unit).expect("the file is written");
    for wanted in [
        "Type=notify",
        "WatchdogSec=",
        "LimitMEMLOCK=",
        "KillSignal=SIGUSR2",
    ] {
        assert!(unit.contains(&format!("\n{wanted}")), "{wanted}");
    }
    let verified = Command::new("systemd-analyze")
        .arg("verify")
        .arg(&file)
        .output();
    let output = verified.expect("systemd-analyze is installed");
    let complaint = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && complaint.is_empty(),
        "{complaint}"
    );
}

/// `systemd-analyze verify` does not find this fault: the unit would start, but a reload would
/// never reach the broker.
#[test]
fn commands_of_the_unit_contain_no_variables_inside_words() {
    let unit = fs::read_to_string(packaged("trunkline.service")).expect("a file");
    let commands = unit.lines().filter(|line| line.starts_with("Exec"));
    let words: Vec<&str> = commands.flat_map(str::split_whitespace).collect();
    assert!(words.iter().any(|word| word.contains("${MAINPID}")));
    for word in words {
        let bare = word.find('$').filter(|at| !word[*at..].starts_with("${"));
        assert!(
            matches!(bare, None | Some(0)),
            "systemd leaves {word} as it is"
        );
    }
}

#[test]
fn the_package_s_changelog_begins_with_this_version() {
    let changelog = fs::read_to_string(packaged("changelog")).expect("a file");
    let begins = format!("trunkline ({}-", env!("CARGO_PKG_VERSION"));
    assert!(changelog.starts_with(&begins), "{changelog}");
}

/// The `opt-level` of each package that a profile's table of exceptions names.
fn exceptions(file: &str, profile: &str) -> BTreeMap<String, String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
    let text = fs::read_to_string(path).expect("a file");
    let heading = format!("[profile.{profile}.package]\n");
    let (_, rest) = text.split_once(&heading).expect("a table");
    let table = rest.lines().take_while(|line| !line.starts_with('['));
    let levels: BTreeMap<_, _> = table
        .filter_map(|line| line.split_once(".opt-level = "))
        .map(|(package, level)| (package.to_owned(), level.to_owned()))
        .collect();
    assert!(!levels.is_empty(), "{file} has no exceptions for {profile}");
    levels
}

/// A cargo profile inherits its parent's exceptions for single packages.
#[test]
fn the_profile_of_packages_takes_back_each_exception_of_the_quick_build() {
    let packages = exceptions("Cargo.toml", "release").into_keys();
    let expected: BTreeMap<_, _> = packages.map(|it| (it, "3".to_owned())).collect();
    assert_eq!(exceptions(".cargo/config.toml", "dist"), expected);
}

/// Crates at the levels `s` and `z` reuse the generic functions that their dependencies have
/// instantiated, so one unoptimised crate slows down unrelated code.
#[test]
fn the_release_build_leaves_no_crate_unoptimised() {
    for (package, level) in exceptions("Cargo.toml", "release") {
        assert_ne!(level, "0", "{package}");
    }
}

/// The compiler, the ports, and the path of the configuration file in nats-server's images.
#[test]
fn the_image_suits_the_sources_and_its_users() {
    let dockerfile = fs::read_to_string(packaged("Dockerfile")).expect("a file");
    let line = |begins: &str| {
        let lines = dockerfile
            .lines()
            .filter_map(|line| line.strip_prefix(begins));
        lines.collect::<Vec<_>>()
    };
    let oldest = env!("CARGO_PKG_RUST_VERSION")
        .split('.')
        .map(str::parse::<u32>);
    let oldest: Vec<u32> = oldest.map(|number| number.expect("a number")).collect();
    let toolchain = line("FROM rust:")[0].split_once("-bookworm AS build");
    let toolchain = toolchain
        .expect("Debian's release, so that the C library is known")
        .0;
    let toolchain = toolchain
        .split('.')
        .map(|number| number.parse().expect("a number"));
    assert!(toolchain.collect::<Vec<u32>>() >= oldest, "{dockerfile}");
    assert_eq!(line("EXPOSE "), ["4222 8222 6222"]);
    assert_eq!(line("CMD "), ["[\"-c\", \"/nats-server.conf\"]"]);
    let user = line("USER ")[0].split_once(':').expect("user and group").0;
    assert!(user.parse::<u32>().expect("a number") > 0);
    let config = fs::read_to_string(packaged("image.conf")).expect("a file");
    for port in ["port: 4222", "monitor_port: 8222"] {
        assert!(config.lines().any(|line| line == port), "{config}");
    }
}

/// A profile like Podman's: it forbids io_uring by omission or by a rule.
#[test]
fn a_seccomp_profile_is_made_to_allow_io_uring() {
    let folder = Folder::create().expect("the folder is created");
    let file = folder.path().join("default.json");
    let profile = r#"{ "defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": 38, "syscalls": [
        { "names": ["read", "write"], "action": "SCMP_ACT_ALLOW" },
        { "names": ["io_uring_setup", "bpf"], "action": "SCMP_ACT_ERRNO", "errnoRet": 1 },
        { "names": ["io_uring_enter"], "action": "SCMP_ACT_ERRNO", "errnoRet": 1 } ] }"#;
    fs::write(&file, profile).expect("the file is written");
    let make = || {
        let mut command = Command::new(packaged("seccomp-profile"));
        command.arg(&file).output().expect("the program runs")
    };
    let made = make();
    let text = String::from_utf8_lossy(&made.stderr);
    assert!(made.status.success(), "{text}");
    let made: serde_json::Value = serde_json::from_slice(&made.stdout).expect("valid JSON");
    let allowed = ["io_uring_enter", "io_uring_register", "io_uring_setup"];
    let expected = serde_json::json!({ "defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": 38, "syscalls": [
        { "names": ["read", "write"], "action": "SCMP_ACT_ALLOW" },
        { "names": ["bpf"], "action": "SCMP_ACT_ERRNO", "errnoRet": 1 },
        { "names": allowed, "action": "SCMP_ACT_ALLOW" } ] });
    assert_eq!(made, expected);
    // Files other than profiles are refused, and nothing is written.
    fs::write(&file, "{}").expect("the file is written");
    let rejected = make();
    assert!(!rejected.status.success() && rejected.stdout.is_empty());
}
