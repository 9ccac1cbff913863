//! `trunkline-bench sweep` with a real server and short runs.

use crate::command::{ran_line, rejection, result};
use bench_harness::record::{Machine, Scaling, Sweep};
use std::fs;

#[test]
fn a_rate_sweep_names_the_highest_rate_that_was_reached() {
    let page = tempfile::NamedTempFile::new().unwrap();
    let line = "sweep stream-publish-1 --start trunkline --duration 500ms --warm-up 0";
    let (sweep, text) = result::<Sweep>(&format!(
        "{line} --rates 10,1M --max-p99 1h --html {}",
        page.path().display()
    ));
    assert_eq!(sweep.highest_per_s, Some(10.0), "{text}");
    assert!(sweep.points[1].miss.as_ref().unwrap().contains("reached"));
    assert!(fs::read_to_string(&page).unwrap().contains("<svg"));

    let none = ran_line(&format!("{line} --rates 10 --max-p99 0.001us"));
    assert_eq!(none.code, Some(1), "{none:?}");
    assert!(rejection(&format!("{line} --rate 10")).contains("--rates"));
}

#[test]
fn a_shard_sweep_says_when_shards_share_cores() {
    let many = Machine::detect().processors + 1;
    let (sweep, text) = result::<Sweep>(&format!(
        "sweep --shards 1,{many} --rounds 1 --rate 5k --duration 200ms --warm-up 0"
    ));
    let threads = &sweep.points[1].records[0]
        .server_cost
        .as_ref()
        .unwrap()
        .threads;
    let last_shard = format!("shard-{}", many - 1);
    assert!(
        threads.iter().any(|it| it.name == last_shard),
        "{threads:?}"
    );
    assert!(
        text.contains("shards share cores with each other"),
        "{text}"
    );
    assert!(text.contains("busiest thread"), "{text}");
}

#[test]
fn a_shard_sweep_without_a_scenario_models_the_ceilings_of_its_loads() {
    let page = tempfile::NamedTempFile::new().unwrap();
    let line = "sweep --shards 1,2 --pin-server 0 --duration 20ms --warm-up 0";
    let (scaling, text) = result::<Scaling>(&format!(
        "{line} --loads gets,waiting-publishers --html {}",
        page.path().display()
    ));
    assert_eq!(scaling.scaling.len(), 4, "{text}");
    assert!(scaling.scaling[3].samples[0].fsyncs > Some(0), "{text}");
    assert!(text.contains("ceiling (model)"), "{text}");
    assert!(fs::read_to_string(&page).unwrap().contains("<svg"));

    assert!(rejection(&format!("{line} --loads pears")).contains("pairs"));
    assert!(rejection(&format!("{line} --rate 5k --check-growth")).contains("built-in loads"));
}
