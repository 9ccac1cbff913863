//! Table-driven tests of the meta leader's pure decisions: placement, group restarts, and
//! assignments.

use super::placement::{Candidate, PlacementRules, choose};
use super::restart::{RestartSituation, Verdict, Wait};
use crate::catalog::Load;
use trunkline_api::config::{Placement, Storage, StreamConfig};
use trunkline_api::errors::CLUSTER_NOT_AVAILABLE;
use trunkline_consensus::{Member, Members, Peer, PeerInfo};
use trunkline_jetstream::cluster::TailLoss;
use trunkline_jetstream::cluster::messages::{LeaderReport, ReplicaStatus};
use trunkline_jetstream::cluster::{Assignment, Phase};

fn peers(numbers: &[u64]) -> Vec<Peer> {
    numbers.iter().copied().map(Peer).collect()
}

fn texts(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

/// The default fixture: servers 1 to 4, and a stream with three replicas.
struct Placing {
    servers: [(PeerInfo, Load); 4],
    /// `capacities` and `stored` are for file storage.
    capacities: [u64; 4],
    stored: [u64; 4],
    config: StreamConfig,
    rules: PlacementRules<'static>,
    count: usize,
    kept: Vec<Peer>,
}

impl Placing {
    fn with(change: fn(&mut Placing)) -> Result<Vec<Peer>, String> {
        let server = |zone| {
            let info = PeerInfo {
                cluster_name: "C".to_owned(),
                tags: texts(&[zone]),
                is_up: true,
                ..PeerInfo::default()
            };
            (info, Load::default())
        };
        let mut own = Placing {
            servers: ["az:a", "az:a", "az:b", "az:c"].map(server),
            capacities: [1000; 4],
            stored: [0; 4],
            config: StreamConfig::default(),
            rules: PlacementRules {
                clusters: &["C", "D"],
                unique_tag: "",
                replicated_max: 0,
                allow_offline: false,
                size: Default::default(),
            },
            count: 3,
            kept: Vec::new(),
        };
        change(&mut own);
        let numbered = own.servers.iter().enumerate();
        let candidates = numbered.map(|(place, (info, load))| Candidate {
            peer: Peer(place as u64 + 1),
            info,
            load: *load,
            capacity: [100, own.capacities[place]],
            claimed: [0, own.stored[place].max(load.reserved[1])],
            free_assets: u64::MAX,
            is_stalled: false,
        });
        let candidates: Vec<_> = candidates.collect();
        choose(&own.config, own.count, &own.kept, &candidates, &own.rules)
            .map_err(|error| error.description.into_owned())
    }

    fn presence(&mut self, server: usize) -> &mut PeerInfo {
        &mut self.servers[server - 1].0
    }

    fn load(&mut self, server: usize) -> &mut Load {
        &mut self.servers[server - 1].1
    }

    fn place(&mut self, cluster: &str, tags: &[&str]) {
        self.config.placement = Some(Placement {
            cluster: cluster.to_owned(),
            tags: texts(tags),
            ..Placement::default()
        });
    }
}

#[test]
fn a_stream_goes_to_suitable_servers_with_the_least_load() {
    #[track_caller]
    fn case(wanted: &[u64], change: fn(&mut Placing)) {
        assert_eq!(Placing::with(change), Ok(peers(wanted)));
    }
    case(&[1, 2, 3], |it| it.place("C", &[]));
    case(&[2, 3, 4], |it| it.load(1).streams = 1);
    case(&[1, 3, 4], |it| it.load(2).reserved = [0, 1]);
    case(&[1, 3, 4], |it| it.presence(2).is_up = false);
    case(&[1, 3, 4], |it| it.presence(2).is_leaving = true);
    // A server that is down comes last, and never leads.
    case(&[2, 3, 4, 1], |it| {
        it.count = 4;
        it.rules.allow_offline = true;
        it.presence(1).is_up = false;
    });
    case(&[1, 3, 4], |it| {
        it.presence(2).tags = texts(&["!jetstream"])
    });
    case(&[1, 3, 4], |it| it.rules.unique_tag = "az:");
    // The number of replicated streams takes priority, but only when placing another replicated
    // stream.
    case(&[3, 4, 1], |it| {
        it.load(1).streams = 9;
        it.load(2).replicated = 1;
    });
    case(&[1], |it| {
        it.count = 1;
        it.load(1).replicated = 9;
        it.rules.replicated_max = 1;
    });
    // The first server is the leader. It should lead few streams, and not be leaving.
    case(&[2, 3, 1], |it| it.load(1).preferred_leader = 1);
    case(&[3, 4, 2, 1], |it| {
        it.count = 4;
        it.presence(1).is_leaving = true;
        it.load(2).preferred_leader = 1;
    });
    case(&[1, 2], |it| {
        it.count = 2;
        it.rules.unique_tag = "az:";
        it.place("", &["AZ:a"]);
    });
    // A kept server need not be eligible, and it occupies its zone.
    case(&[2, 3, 4], |it| {
        it.kept = peers(&[2]);
        it.rules.unique_tag = "az:";
        it.presence(2).is_up = false;
    });
}

#[test]
fn a_stream_goes_where_its_bytes_fill_the_least_of_the_capacity() {
    #[track_caller]
    fn case(wanted: u64, change: fn(&mut Placing)) {
        assert_eq!(Placing::with(change).map(|it| it[0]), Ok(Peer(wanted)));
    }
    fn prefer_first(it: &mut Placing) {
        it.count = 1;
        (2..=4).for_each(|server| it.load(server).streams = 3);
    }
    case(1, |it| {
        prefer_first(it);
        it.stored[0] = 90;
    });
    case(2, |it| {
        prefer_first(it);
        it.stored[0] = 110;
    });
    case(1, |it| {
        prefer_first(it);
        it.capacities[0] = 400;
    });
    case(2, |it| {
        prefer_first(it);
        it.capacities[0] = 100;
    });
    case(2, |it| {
        prefer_first(it);
        it.capacities[0] = 400;
        it.rules.size.bytes = 200;
    });
}

#[test]
fn all_replicas_are_in_one_cluster() {
    fn two_clusters(it: &mut Placing) {
        it.count = 2;
        for server in [3, 4] {
            it.presence(server).cluster_name = "D".to_owned();
        }
    }
    assert_eq!(Placing::with(two_clusters), Ok(peers(&[1, 2])));
    let named = Placing::with(|it| {
        two_clusters(it);
        it.kept = peers(&[1, 2]);
        it.place("D", &[]);
    });
    assert_eq!(named, Ok(peers(&[3, 4])));
    let next = Placing::with(|it| {
        two_clusters(it);
        it.presence(2).is_up = false;
    });
    assert_eq!(next, Ok(peers(&[3, 4])));
    let nowhere = Placing::with(|it| {
        two_clusters(it);
        it.presence(2).is_up = false;
        it.presence(3).tags = texts(&["!jetstream"]);
    });
    let reasons = "no suitable peers for placement, peer offline, exclude tag set";
    assert_eq!(nowhere, Err(reasons.to_owned()));
}

#[test]
fn a_placement_that_fails_reports_the_reasons() {
    #[track_caller]
    fn case(reasons: &str, change: fn(&mut Placing)) {
        let wanted = format!("no suitable peers for placement{reasons}");
        assert_eq!(Placing::with(change), Err(wanted));
    }
    case("", |it| it.count = 5);
    case("", |it| it.place("other", &[]));
    case(", tags not matched ['az:b']", |it| it.place("", &["az:b"]));
    case(", tags excluded ['az:a']", |it| it.place("", &["!az:a"]));
    case(", insufficient storage", |it| it.config.max_bytes = 1001);
    case(", insufficient storage", |it| {
        it.config.storage = Storage::Memory;
        it.config.max_bytes = 101;
    });
    case(", server tag not unique", |it| {
        it.count = 4;
        it.rules.unique_tag = "az:";
    });
    case(", miscellaneous issue", |it| {
        it.count = 4;
        it.load(1).replicated = 2;
        it.rules.replicated_max = 2;
    });
    case(", peer offline, exclude tag set", |it| {
        it.presence(1).tags = texts(&["!jetstream"]);
        it.presence(2).is_up = false;
    });
}

/// A file stream that is ready on these servers.
fn ready(servers: &[u64]) -> Assignment {
    Assignment {
        phase: Phase::Ready,
        revision: 4,
        group: u64::from(servers.len() > 1),
        wanted: peers(servers),
        active: peers(servers),
        holders: peers(servers),
        voters: peers(servers),
        ..Assignment::default()
    }
}

/// A voter among servers 1 to 3, with the term and index of its last entry.
fn whole(server: u64, last: (u64, u64)) -> (Peer, ReplicaStatus) {
    let id_on = |server: u64| 2 * server + 1;
    let voter = |server| Member {
        id: id_on(server),
        peer: Peer(server),
        is_voter: true,
    };
    let standing = ReplicaStatus {
        group: 1,
        applied: 5,
        log: Some((id_on(server), last)),
        members: Members([1, 2, 3].map(voter).into()),
        is_whole: true,
        can_found: true,
        ..ReplicaStatus::default()
    };
    (Peer(server), standing)
}

/// A voter whose stream is corrupt, but whose Raft log is intact.
fn damaged(server: u64, last: (u64, u64)) -> (Peer, ReplicaStatus) {
    let (peer, mut standing) = whole(server, last);
    standing.is_whole = false;
    standing.reach = Some(last);
    (peer, standing)
}

fn wiped(server: u64) -> (Peer, ReplicaStatus) {
    let standing = ReplicaStatus {
        group: 1,
        can_found: true,
        ..ReplicaStatus::default()
    };
    (Peer(server), standing)
}

type Heard = [(Peer, ReplicaStatus)];

/// The final verdict, after closing the group if that is the first step.
fn outcome(stream: &Assignment, heard: &Heard, change: fn(&mut RestartSituation<'_>)) -> Verdict {
    let closed = Assignment {
        phase: Phase::Restarting,
        closed_group: Some(stream.group),
        group: stream.group + 1,
        ..stream.clone()
    };
    match judge_with(stream, heard, change) {
        Verdict::CloseGroup => judge_with(&closed, heard, change),
        Verdict::FoundGroup { .. } if stream.phase == Phase::Ready => {
            panic!("no replica has promised")
        }
        verdict => verdict,
    }
}

/// The verdict under the default policy, just after the absent servers have gone permanently.
fn judge(stream: &Assignment, heard: &Heard) -> Verdict {
    judge_with(stream, heard, |_| {})
}

fn judge_with(
    stream: &Assignment,
    heard: &Heard,
    change: fn(&mut RestartSituation<'_>),
) -> Verdict {
    let mut situation = RestartSituation {
        stream,
        statuses: &heard.iter().cloned().collect(),
        may_return: &|_| false,
        is_overdue: false,
        continues_without_majority: false,
    };
    change(&mut situation);
    situation.decide()
}

fn found(server: u64, group: u64, loss: Option<TailLoss>) -> Verdict {
    let founder = Peer(server);
    Verdict::FoundGroup {
        founder,
        group,
        loss,
    }
}

fn needs_operator(empty: &[u64], absent: &[u64]) -> Verdict {
    let empty = peers(empty);
    let absent = peers(absent);
    Verdict::Wait(Wait::Operator { empty, absent })
}

/// A voter whose Raft log has lost its tail to corruption.
fn cut(server: u64, last: (u64, u64)) -> (Peer, ReplicaStatus) {
    let (peer, mut standing) = damaged(server, last);
    standing.log = None;
    (peer, standing)
}

const OLD: (u64, u64) = (2, 9);
const NEW: (u64, u64) = (3, 7);
const UNKNOWN: Option<TailLoss> = Some(TailLoss::Unknown);

#[track_caller]
fn case(wanted: &Verdict, heard: &Heard, change: fn(&mut Assignment)) {
    let mut stream = ready(&[1, 2, 3]);
    change(&mut stream);
    assert_eq!(outcome(&stream, heard, |_| {}), *wanted);
}

#[test]
fn a_group_reports_no_loss_only_where_nothing_is_lost() {
    let election = Verdict::Wait(Wait::Election);
    case(&election, &[], |_| {});
    case(&election, &[whole(1, NEW), whole(2, OLD), wiped(3)], |_| {});
    // Two of the three logs are known, so the newer one has every committed entry.
    for other in [OLD, NEW] {
        case(
            &found(1, 3, None),
            &[whole(1, NEW), damaged(2, other), wiped(3)],
            |_| {},
        );
    }
    case(
        &found(2, 3, None),
        &[whole(1, OLD), damaged(2, NEW), wiped(3)],
        |_| {},
    );
    // The replica's files are older than its Raft log.
    let mut heard = [whole(1, OLD), damaged(2, NEW), wiped(3)];
    heard[1].1.reach = None;
    case(&found(1, 3, UNKNOWN), &heard, |_| {});
    case(
        &found(2, 3, UNKNOWN),
        &[whole(1, OLD), cut(2, NEW), cut(3, OLD)],
        |_| {},
    );
    // The founder of group 2 crashed before it started.
    let mut heard = [whole(1, OLD), whole(2, NEW), whole(3, OLD)];
    case(&found(2, 4, None), &heard, |it| it.group = 2);
    heard[1].1.can_found = false;
    case(&found(3, 4, UNKNOWN), &heard, |it| it.group = 2);
    heard.iter_mut().for_each(|(_, it)| it.can_found = false);
    case(&Verdict::Wait(Wait::Files), &heard, |it| it.group = 2);
}

#[test]
fn a_sole_voter_goes_on_and_reports_what_it_may_lack() {
    let alone = |it: &mut Assignment| {
        *it = ready(&[1]);
        it.group = 1;
        it.committed = 3;
    };
    for (mut only, loss) in [
        (damaged(1, NEW), None),
        (cut(1, NEW), UNKNOWN),
        (wiped(1), UNKNOWN),
    ] {
        only.1.members.0.truncate(1);
        case(&found(1, 3, loss), &[only], alone);
    }
}

#[test]
fn an_empty_majority_waits_for_an_operator_or_a_policy() {
    let heard = [whole(1, NEW), wiped(2), wiped(3)];
    case(&needs_operator(&[2, 3], &[]), &heard, |_| {});
    case(
        &needs_operator(&[1, 2, 3], &[]),
        &[wiped(1), wiped(2), wiped(3)],
        |_| {},
    );
    case(&needs_operator(&[2], &[3]), &heard[..2], |_| {});
    case(&found(1, 3, UNKNOWN), &heard, |it| it.is_forced = true);
    case(&found(1, 3, UNKNOWN), &heard, |it| {
        it.config.storage = Storage::Memory
    });
    case(&found(1, 3, UNKNOWN), &[whole(1, OLD)], |it| {
        it.abandon_replica(Peer(2));
        it.abandon_replica(Peer(3));
    });
    let continues = |it: &mut RestartSituation<'_>| {
        (it.continues_without_majority, it.is_overdue) = (true, true)
    };
    let stream = ready(&[1, 2, 3]);
    assert_eq!(outcome(&stream, &heard, continues), found(1, 3, UNKNOWN));
    // The other two may be running in another network partition.
    let minority = Verdict::Wait(Wait::Majority(peers(&[2, 3])));
    assert_eq!(judge_with(&stream, &heard[..1], continues), minority);
    case(&minority, &heard[..1], |it| it.is_forced = true);
}

#[test]
fn an_absent_replica_is_awaited_until_the_deadline() {
    let stream = ready(&[1, 2, 3]);
    let heard = [whole(1, OLD), cut(2, OLD)];
    assert_eq!(
        judge(&stream, &heard),
        Verdict::Wait(Wait::Absent(peers(&[3])))
    );
    let overdue = |it: &mut RestartSituation<'_>| it.is_overdue = true;
    assert_eq!(judge_with(&stream, &heard, overdue), Verdict::CloseGroup);
    assert_eq!(outcome(&stream, &heard, overdue), found(1, 3, UNKNOWN));
}

#[test]
fn servers_of_two_member_lists_are_no_majority() {
    let overdue = |it: &mut RestartSituation<'_>| {
        it.is_overdue = true;
        it.continues_without_majority = true;
    };
    let (_, mut successor) = whole(4, NEW);
    successor.members.0[2] = Member {
        id: 9,
        peer: Peer(4),
        is_voter: true,
    };
    let waits = Verdict::Wait(Wait::Majority(peers(&[1, 2])));
    let stream = moved(ready(&[1, 2, 3]), &[1, 2, 4]);
    let heard = [damaged(3, OLD), (Peer(4), successor)];
    assert_eq!(outcome(&stream, &heard, overdue), waits);

    // Three of five servers respond, but the other two may be a quorum of three voters.
    let stream = moved(stream, &[1, 4, 5]);
    let mut heard = [damaged(3, OLD), wiped(4), wiped(5)];
    heard[0].1.members.0.extend([4, 5].map(|it| Member {
        id: 2 * it + 1,
        peer: Peer(it),
        is_voter: true,
    }));
    assert_eq!(outcome(&stream, &heard, overdue), waits);
}

#[test]
fn only_the_replica_that_an_operator_has_removed_is_given_up() {
    let mut stream = moved(moved(ready(&[1]), &[2]), &[3]);
    stream.abandon_replica(Peer(2));
    let waits = Verdict::Wait(Wait::Majority(peers(&[1])));
    assert_eq!(
        outcome(&stream, &[wiped(3)], |it| it.is_overdue = true),
        waits
    );
}

#[test]
fn the_server_of_a_stand_in_is_not_awaited() {
    let mut stream = ready(&[1, 2, 3, 4, 5]);
    stream.voters = peers(&[1, 2, 3]);
    let voter = |server| {
        let (peer, mut standing) = whole(server, (2, 9 - server));
        standing.members.0.push(Member::placeholder(Peer(4), 7));
        (peer, standing)
    };
    let all = [voter(1), voter(2), voter(3)];
    assert_eq!(judge(&stream, &all), Verdict::Wait(Wait::Election));
    let one_silent = [voter(1), wiped(2)];
    assert_eq!(
        judge(&stream, &one_silent),
        Verdict::Wait(Wait::Majority(peers(&[3])))
    );
    // Two of four voters cannot elect a leader.
    assert_eq!(
        outcome(&stream, &[voter(1), voter(2), wiped(3)], |_| {}),
        found(1, 3, None)
    );
    let two_lost = [voter(1), wiped(2), wiped(3)];
    assert_eq!(judge(&stream, &two_lost), needs_operator(&[2, 3], &[]));
    stream.config.storage = Storage::Memory;
    assert_eq!(outcome(&stream, &two_lost, |_| {}), found(1, 3, UNKNOWN));
}

#[test]
fn one_of_two_voters_goes_on_with_a_majority_of_the_wanted_servers() {
    /// Servers 1 and 2 are voters, and server 1 is down. `None` means that the stream waits for it.
    #[track_caller]
    fn case(wanted: Option<Verdict>, change: fn(&mut Assignment, &mut ReplicaStatus)) {
        let mut stream = ready(&[1, 2, 3]);
        let (second, mut voter) = whole(2, (2, 9));
        stream.voters = peers(&[1, 2]);
        voter.members.0.truncate(2);
        voter.last_members = Some(voter.members.clone());
        change(&mut stream, &mut voter);
        let heard = [(second, voter), wiped(3)];
        let waits = Verdict::Wait(Wait::Majority(peers(&[1])));
        assert_eq!(
            judge_with(&stream, &heard, |it| it.may_return = &|_| true),
            waits
        );
        assert_eq!(judge(&stream, &heard), wanted.unwrap_or(waits));
    }
    case(Some(Verdict::CloseGroup), |_, _| {});
    case(Some(found(2, 3, None)), |stream, _| {
        stream.group = 2;
        stream.closed_group = Some(1);
    });
    case(None, |stream, _| stream.wanted = peers(&[1, 2]));
    case(Some(Verdict::CloseGroup), |stream, _| {
        stream.wanted = peers(&[2])
    });
    // The voter's log may lack committed entries.
    case(None, |_, voter| voter.is_whole = false);
    case(None, |stream, _| stream.committed = 10);
    case(None, |stream, _| stream.group = 2);
    // The other two may have committed more entries before the third was wiped.
    case(None, |_, voter| {
        voter.last_members = Some(whole(1, (0, 0)).1.members);
    });
    case(None, |_, voter| voter.last_members = None);
}

/// The report of a leader that has completed everything in the assignment.
fn done(stream: &Assignment) -> LeaderReport {
    LeaderReport {
        group: stream.group,
        revision: stream.revision,
        voters: stream.wanted.clone(),
        is_established: true,
        is_done: true,
        ..LeaderReport::default()
    }
}

fn moved(mut stream: Assignment, servers: &[u64]) -> Assignment {
    stream.move_to(peers(servers), |peer| 100 + peer.0);
    stream
}

#[test]
fn a_move_keeps_the_old_servers_until_the_leader_is_done() {
    let before = ready(&[1, 2, 3]);
    assert_eq!(moved(before.clone(), &[3, 1, 2]), before);
    let moving = moved(moved(before.clone(), &[2, 3, 4]), &[3, 4, 5]);
    let all = peers(&[1, 2, 3, 4, 5]);
    let wanted = Assignment {
        revision: 6,
        wanted: peers(&[3, 4, 5]),
        active: all.clone(),
        holders: all.clone(),
        origin: Some((before.wanted.clone(), before.config.clone())),
        fewest_wanted: Some(3),
        ..before
    };
    assert_eq!(moving, wanted);

    let halfway = LeaderReport {
        is_done: false,
        voters: peers(&[2, 3, 4]),
        ..done(&moving)
    };
    let moving = moving.apply_report(&halfway).expect("the voters are news");
    assert_eq!((&moving.voters, &moving.active), (&halfway.voters, &all));
    assert!(!moving.is_settled() && moving.apply_report(&halfway).is_none());

    let settled = moving
        .apply_report(&done(&moving))
        .expect("the end is news");
    assert_eq!((&settled.active, &settled.holders), (&settled.wanted, &all));
    assert!(settled.is_settled() && !settled.is_active_on(Peer(1)));
}

#[test]
fn the_only_replica_founds_the_group_of_a_stream_that_grows() {
    let grown = moved(ready(&[2]), &[1, 2, 3]);
    assert_eq!((grown.group, grown.founder), (1, Some((Peer(2), 102))));
    let settled = grown.apply_report(&done(&grown)).expect("it is news");
    assert_eq!((settled.group, settled.founder), (1, None));
}

#[test]
fn a_report_changes_the_phase_only_if_it_is_current() {
    use Phase::{Creating, Deleted, Ready, Restarting};
    #[track_caller]
    fn case(phase: Phase, wanted: Option<Phase>, change: fn(&mut LeaderReport)) {
        let stream = Assignment {
            phase,
            is_forced: true,
            ..ready(&[1, 2, 3])
        };
        let mut report = done(&stream);
        change(&mut report);
        let after = stream.apply_report(&report);
        assert_eq!(after.as_ref().map(|it| it.phase), wanted);
        assert!(after.is_none_or(|it| it.phase != Ready || !it.is_forced));
    }
    let reject = |it: &mut LeaderReport| it.refusal = Some(CLUSTER_NOT_AVAILABLE);
    for phase in [Creating, Restarting] {
        case(phase, Some(Ready), |_| {});
        case(phase, None, |it| it.is_established = false);
        case(phase, None, |it| it.revision -= 1);
        case(phase, None, |it| it.group += 1);
    }
    case(Deleted, None, |_| {});
    case(Creating, Some(Deleted), reject);
    case(Ready, None, reject);
}

#[test]
fn a_rejected_update_goes_back_with_its_scaling() {
    let before = ready(&[1, 2, 3]);
    let mut updated = moved(before.clone(), &[1, 2, 3, 4, 5]);
    updated.previous = Some(before.config.clone());
    updated.config.num_replicas = 5;
    let mut report = done(&updated);
    let taken = updated.apply_report(&report).expect("it is news");
    assert_eq!((&taken.config, taken.previous), (&updated.config, None));

    report.refusal = Some(CLUSTER_NOT_AVAILABLE);
    let back = updated.apply_report(&report).expect("it is news");
    assert_eq!(
        (&back.config, &back.wanted),
        (&before.config, &before.wanted)
    );
    // The new servers may have members already.
    assert_eq!((back.revision, &back.active), (6, &updated.active));
    assert_eq!((back.apply_report(&report), back.previous), (None, None));
}

#[test]
fn a_rejected_scaling_goes_back_to_one_that_is_not_over() {
    let scaled = |stream: &Assignment, wanted: &[u64]| {
        let mut new = moved(stream.clone(), wanted);
        new.previous = Some(stream.config.clone());
        new.config.num_replicas = wanted.len().try_into().expect("few");
        new
    };
    let cases: [[&[u64]; 3]; 2] = [
        [&[1, 2], &[1, 2, 3], &[1, 2, 3, 4, 5]],
        [&[1, 2], &[1, 2, 3, 4, 5], &[1, 2, 3, 4]],
    ];
    for [first, second, rejected] in cases {
        let mut updated = scaled(&scaled(&ready(first), second), rejected);
        updated.voters = peers(first);
        let mut report = done(&updated);
        report.refusal = Some(CLUSTER_NOT_AVAILABLE);
        let back = updated.apply_report(&report).expect("it is news");
        assert_eq!(
            (back.replicas(), back.wanted),
            (second.len(), peers(second))
        );
    }
}
