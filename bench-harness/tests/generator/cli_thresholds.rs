//! The timeline of a run, and the thresholds that set the exit codes of `run` and `compare`.

use crate::command::{example, ran, ran_line, rejection, result, trunkline};
use bench_harness::record::Outcome;
use bench_harness::server::free_port;
use bench_harness::thresholds::Thresholds;
use bench_harness::{Comparison, Record};
use std::fs;
use std::time::SystemTime;

#[test]
fn totals_logs_and_plots_come_from_the_timeline() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let (record, _) = result::<Record>(&format!(
        "run --start trunkline --rate 1k --duration 3s --warm-up 0 --hlog {} --timeline {} --html {}",
        path("run.hlog"),
        path("run.csv"),
        path("run.html"),
    ));
    let seconds = record.timeline.len();
    assert!(seconds >= 3, "{:?}", record.timeline);
    let totals = record.totals().unwrap();
    assert_eq!((totals.sent, totals.delivered), (3000, 3000));
    let latencies = record.timeline.iter().filter_map(|it| it.latency.as_ref());
    assert_eq!(latencies.map(|it| it.corrected.count).sum::<u64>(), 3000);

    let read = |name| fs::read_to_string(path(name)).unwrap();
    assert_eq!(read("run.hlog").matches(",HISTF").count(), 3 * seconds);
    assert_eq!(read("run.csv").lines().count(), 1 + seconds);
    assert!(read("run.html").contains("over time"));
}

#[test]
fn a_missed_rate_is_reported_and_fails_only_a_threshold() {
    let line = "run stream-publish-1 --start trunkline --rate 1M --duration 300ms --warm-up 0";
    let plain = ran_line(line);
    assert_eq!(plain.code, Some(0), "{plain:?}");
    assert!(
        plain.err.contains("MISSED: the run reached"),
        "{}",
        plain.err
    );

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, &plain.out).unwrap();
    let report = ran(&["report", file.path().to_str().unwrap()]).out;
    let path = file.path().to_str().unwrap();
    assert_eq!(ran(&["report", path, "--csv", path]).code, Some(2));
    assert!(!report.contains("The run passed"), "{report}");
    assert!(report.contains("never sent"), "{report}");

    for threshold in ["--min-rate 900k", "--max-p99 1h"] {
        assert_eq!(ran_line(&format!("{line} {threshold}")).code, Some(1));
    }
}

#[test]
fn a_single_message_does_not_make_a_high_rate() {
    let ran = ran_line("run --start trunkline --rate 1 --duration 1s --warm-up 0 --min-rate 2");
    assert_eq!(ran.code, Some(1), "{}", ran.err);
}

#[test]
fn each_threshold_sets_the_exit_code() {
    let code = |threshold: &str| {
        let line = "run --start trunkline --messages 2000 --warm-up 0";
        ran_line(&format!("{line} {threshold}")).code
    };
    assert_eq!(code("--min-rate 1 --max-p99 1h --max-cpu 1s"), Some(0));
    for threshold in ["--min-rate 1000M", "--max-p99 0.001us", "--max-cpu 0.001us"] {
        assert_eq!(code(threshold), Some(1), "{threshold}");
    }
}

/// The first server pauses for 200 ms after each read, which no noise can hide.
#[test]
fn a_regression_fails_the_gate_unless_it_is_accepted() {
    let line = "compare --first simplest-broker --against simplest-broker-eager --at saturation \
                --scenarios one-to-one-16k --duration 100ms --warm-up 0";
    let broker = example("simplest_broker");
    let file = tempfile::NamedTempFile::new().unwrap();
    let table = |name: &str, more: &str| {
        format!("[{name}]\nprotocol = 'nats'\ncommand = ['{broker}', '{{port}}'{more}]\n")
    };
    let tables = table("simplest-broker", ", '200000'") + &table("simplest-broker-eager", "");
    fs::write(&file, tables).unwrap();
    let line = format!("{line} --servers {}", file.path().display());

    let failed = ran_line(&format!("{line} --max-regression 5%"));
    assert_eq!(failed.code, Some(1), "{}", failed.err);
    assert!(
        failed.err.contains("FAILED in 1 of 1 cases"),
        "{}",
        failed.err
    );

    let (accepted, _) = result::<Comparison>(&format!(
        "{line} --max-regression 5% --accept one-to-one-16k"
    ));
    assert_eq!(
        accepted.gate.unwrap().findings[0].outcome,
        Outcome::Regressed
    );
    assert!(
        rejection(&format!("{line} --max-regression 5% --accept pong")).contains("--accept pong")
    );
}

#[test]
fn a_baseline_has_the_same_arguments_and_jetstream() {
    let (comparison, _) = result::<Comparison>(&format!(
        "compare --first trunkline-written --baseline {} --scenarios stream-publish-8 \
         --at saturation --pairs 1 --duration 100ms --warm-up 0",
        trunkline()
    ));
    assert_eq!(comparison.servers, ["trunkline-written", "baseline"]);
    for record in &comparison.cases[0].rounds[0].records {
        assert!(record.stored.unwrap().messages > 0);
        assert!(record.server.command.contains(&"-c".to_owned()));
    }
}

/// Returns the Markdown report of a record.
fn report_of(record: &str) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, record).unwrap();
    ran(&["report", file.path().to_str().unwrap()]).out
}

#[test]
fn a_files_threshold_fails_the_run_and_its_report_unless_a_flag_replaces_it() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let scenario = "[scenario.strict]\nmessages = 2000\nwarm-up = 0\nmax-p99 = '0.001us'\n";
    fs::write(&file, scenario).unwrap();
    let line = format!("run --start trunkline --file {}", file.path().display());

    let failed = ran_line(&line);
    assert_eq!(failed.code, Some(1), "{}", failed.err);
    let report = report_of(&failed.out);
    assert!(report.contains("1 of 1 run failed"), "{report}");
    assert!(report.contains("FAILED: the p99 latency"), "{report}");

    let passed = ran_line(&format!("{line} --max-p99 1h"));
    assert_eq!(passed.code, Some(0), "{}", passed.err);
    assert!(report_of(&passed.out).contains("The run passed"));
}

#[test]
fn a_report_passes_the_errors_that_the_run_tolerates() {
    let (mut record, _) = result::<Record>("run --start trunkline --messages 2000 --warm-up 0");
    record.verdict.unanswered = 3;

    for (max_errors, has_passed) in [("3", true), ("2", false)] {
        record.judge(Thresholds {
            max_errors: max_errors.parse().ok(),
            ..Thresholds::default()
        });
        let report = report_of(&serde_json::to_string(&record).unwrap());
        assert_eq!(report.contains("The run passed"), has_passed, "{report}");
        assert_eq!(report.contains("FAILED"), !has_passed, "{report}");
    }
}

#[test]
fn an_interrupted_run_has_neither_failed_its_thresholds_nor_passed() {
    let (mut record, _) = result::<Record>("run --start trunkline --messages 2000 --warm-up 0");
    record.interrupted = true;
    record.judge(Thresholds {
        max_p99_ns: Some(1.0),
        ..Thresholds::default()
    });

    assert!(!record.has_failed() && !record.has_passed());
    let report = report_of(&serde_json::to_string(&record).unwrap());
    assert!(!report.contains("The run passed"), "{report}");
}

#[test]
fn a_figure_that_the_run_cannot_have_is_rejected_before_it() {
    let soon = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + 3600;
    let file = tempfile::NamedTempFile::new().unwrap();
    let hlog = format!("--hlog {}", file.path().display());
    for (options, cause) in [
        (format!("no-interest-16 {hlog}"), "without subscribers"),
        (
            "stream-consume --max-p99 1s".to_owned(),
            "without publishers",
        ),
        (format!("--start-at {soon} --max-cpu 1s"), "--start-at"),
        (
            format!("--start-at {soon} --role publishers {hlog}"),
            "--role",
        ),
    ] {
        // Nothing listens on this port, so any run would fail with another message.
        let port = free_port().unwrap();
        let text = rejection(&format!("run {options} -s 127.0.0.1:{port}"));
        assert!(text.contains(cause), "{options}: {text}");
    }
}

#[test]
fn a_failover_does_not_excuse_a_run_that_took_too_long() {
    let line = "run --start trunkline --rate 100 --duration 1s --warm-up 0";
    let (mut record, _) = result::<Record>(line);
    assert!(
        !record.generator_cost.was_bottleneck,
        "the generator was idle"
    );

    record.measured_s = 30.0;
    assert!(record.missed_rate().is_some());
    record.timeline[0].counts.disconnects = 1;
    assert!(record.missed_rate().is_some());
}

#[test]
fn a_share_of_errors_refers_to_the_stored_messages_of_a_run_without_publishers() {
    let (mut record, _) = result::<Record>("run --start trunkline --jetstream fetch --stored 1000");
    record.verdict.uncertain = 10;

    for (max_errors, has_passed) in [("1%", true), ("0.9%", false)] {
        record.judge(Thresholds {
            max_errors: max_errors.parse().ok(),
            ..Thresholds::default()
        });
        assert_eq!(record.has_passed(), has_passed, "{max_errors}");
    }
}
