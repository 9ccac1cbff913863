//! Compares the Markdown page with the snapshots in `tests/data`. With `UPDATE_PAGES` set, the
//! tests rewrite the snapshots.

use bench_harness::Record;
use bench_harness::merge::merge;
use bench_harness::report::{Content, Input, brief, html, markdown};
use bench_harness::thresholds::Thresholds;
use std::path::Path;

fn rendered(names: &[&str]) -> String {
    let inputs: Vec<Input> = names.iter().map(|name| input(name)).collect();
    markdown(&inputs).unwrap()
}

fn input(name: &str) -> Input {
    Input::read(&data(name)).unwrap()
}

fn data(name: &str) -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/data")
        .join(name)
}

fn is_page(rendered: &str, name: &str) {
    if std::env::var_os("UPDATE_PAGES").is_some() {
        std::fs::write(data(name), rendered).unwrap();
    }
    let expected = std::fs::read_to_string(data(name)).unwrap();
    assert_eq!(rendered, expected, "the page differs from {name}");
}

#[test]
fn a_comparison_is_a_table_of_figures_and_a_table_of_ratios() {
    is_page(
        &rendered(&["report-comparison.json"]),
        "report-comparison.md",
    );
}

#[test]
fn a_brief_report_is_only_a_table() {
    let inputs = [input("report-comparison.json"), input("report-run.json")];
    let table = brief(&inputs).unwrap();
    let rows: Vec<&str> = table.lines().collect();
    assert_eq!(rows.len(), 5, "a head, a rule and three cases: {table}");
    let cells = |row: &str| -> Vec<String> {
        let cells = row.trim_matches('|').split('|');
        cells.map(|cell| cell.trim().to_owned()).collect()
    };
    assert_eq!(
        cells(rows[0])[2..5],
        ["CPU per message, trunkline", "nats-server", "Difference"]
    );
    assert_eq!(
        cells(rows[3])[..5],
        [
            "fan-out-8",
            "200 k/s",
            "97 ns",
            "143 ns",
            // The file has only two rounds.
            "no difference"
        ]
    );
}

#[test]
fn single_runs_are_one_row_each_whatever_their_text_and_numbers() {
    let page = rendered(&[
        "report-run.json",
        "report-run-interrupted.json",
        "report-run-hostile.json",
    ]);
    is_page(&page, "report-runs.md");
    assert!(!page.contains("<script"), "text became markup");
}

#[test]
fn a_comparison_without_cases_says_that_nothing_was_measured() {
    let page = rendered(&["report-comparison-empty.json"]);
    assert!(page.contains("**Nothing was measured.**"), "{page}");
    assert!(!page.contains('|'), "a table without rows: {page}");
    assert!(
        !page.contains("Latency"),
        "a method that was not used: {page}"
    );
}

#[test]
fn comparisons_come_before_runs_and_each_has_a_heading() {
    let page = rendered(&["report-run.json", "report-comparison.json"]);
    let headings: Vec<&str> = page
        .lines()
        .filter(|line| line.starts_with("## "))
        .collect();
    assert_eq!(
        headings,
        [
            "## trunkline compared with nats-server",
            "## fan-out-8 on trunkline"
        ]
    );
    let first = "- [trunkline compared with nats-server](#trunkline-compared-with-nats-server): All 12 runs passed";
    assert!(page.starts_with(first), "{page}");
}

#[test]
fn the_lines_of_a_table_are_equally_long() {
    let page = rendered(&["report-comparison.json", "report-run-hostile.json"]);
    let lines: Vec<&str> = page.lines().collect();
    let tables = lines
        .split(|line| !line.starts_with('|'))
        .filter(|table| !table.is_empty());
    let mut found = 0;
    for table in tables {
        found += 1;
        let width = table[0].chars().count();
        assert!(
            table.iter().all(|line| line.chars().count() == width),
            "{table:#?}"
        );
    }
    assert_eq!(found, 3);
}

#[test]
fn two_runs_of_one_server_are_distinguished_by_their_files() {
    let mut again = input("report-run.json");
    again.path = Path::new("elsewhere/after.json").to_owned();
    let page = markdown(&[input("report-run.json"), again]).unwrap();
    assert!(page.contains("| trunkline (report-run) |"), "{page}");
    assert!(page.contains("| trunkline (after)      |"), "{page}");
}

fn record() -> Record {
    serde_json::from_slice(&std::fs::read(data("report-run.json")).unwrap()).unwrap()
}

/// The Markdown and the HTML page of a record.
fn pages(record: Record) -> [String; 2] {
    let inputs = [Input {
        path: "run.json".into(),
        content: Content::Run(Box::new(record)),
    }];
    [markdown(&inputs).unwrap(), html(&inputs).unwrap()]
}

#[test]
fn a_violated_limit_is_named_beside_a_failed_verification() {
    let mut record = record();
    record.verdict.lost = 3;
    record.judge(Thresholds {
        min_per_s: Some(1e12),
        ..Thresholds::default()
    });

    for page in pages(record) {
        assert!(page.contains("FAILED: 3 lost, the throughput of"), "{page}");
    }
}

#[test]
fn a_merged_run_names_each_reason_for_an_abort() {
    let records = ["first cause", "second cause"].map(|reason| Record {
        aborted: Some(reason.to_owned()),
        measurement_started: Some("2027-01-01T00:00:00Z".to_owned()),
        ..record()
    });

    for page in pages(merge(&records).unwrap()) {
        assert!(page.contains("first cause; second cause"), "{page}");
    }
}

#[test]
fn text_from_a_file_cannot_reorder_a_page() {
    let mut record = record();
    record.server.version = "1.0\u{202e}".to_owned();

    for page in pages(record) {
        assert!(!page.contains('\u{202e}'), "{page}");
    }
}
