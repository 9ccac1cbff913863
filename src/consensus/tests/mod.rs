//! Tests membership lists, frame encoding, and which frames a member accepts.

mod groups;

use super::entry_cache::{LAST_PART, MEMBERS, NUMBER_MAX};
use super::*;
use raft::eraftpb::{ConfChangeType, Entry, Message, MessageType};
use trunkline_base::clock::MonoTime;
use trunkline_base::codec::Encode;

const GROUP: u64 = 7;

/// Each member is on the server whose number equals its id.
fn members(voters: &[u64], learners: &[u64]) -> Members {
    let member = |id: &u64| Member {
        id: *id,
        peer: Peer(*id),
        is_voter: voters.contains(id),
    };
    Members(voters.iter().chain(learners).map(member).collect())
}

/// Creates one of three founding members.
fn founder(member: u64, raft_log: Option<RaftLog>, seed: u64) -> Group {
    let identity = Identity {
        cluster: 1,
        group: GROUP,
        member,
    };
    let all = members(&[1, 2, 3], &[]);
    Group::new(identity, Peer(member), all, raft_log, seed)
}

/// A frame from member 1 to member 2.
fn frame(body: Body) -> Frame {
    Frame {
        group: GROUP,
        peer: Peer(1),
        from: 1,
        to: 2,
        body,
    }
}

fn message(msg_type: MessageType, term: u64) -> Message {
    Message {
        msg_type,
        from: 1,
        to: 2,
        term,
        log_term: 1,
        index: 1,
        ..Message::default()
    }
}

/// An append that carries entry 2.
fn append(term: u64) -> Message {
    let mut message = message(MessageType::MsgAppend, term);
    message.entries.push(Entry {
        term,
        index: 2,
        data: vec![LAST_PART, 9].into(),
        ..Entry::default()
    });
    message
}

fn bytes_of(frame: &Frame) -> Vec<u8> {
    frame.write().expect("it may cross the network")
}

fn give(group: &mut Group, bytes: &[u8]) {
    if let Some(frame) = Frame::read(bytes) {
        group.handle_frame(frame, MonoTime::ZERO);
    }
    group.advance(MonoTime::ZERO);
}

#[test]
fn only_valid_lists_of_members_are_read() {
    let many: Vec<u64> = (1..=2049).collect();
    for (list, is_valid) in [
        (members(&[], &[]), true),
        (members(&[3, u64::MAX], &[1]), true),
        (members(&[], &[1]), false),
        (members(&[1, 0], &[]), false),
        (members(&[1, 2, 1], &[]), false),
        (members(&many, &[]), false),
    ] {
        let mut bytes = Vec::new();
        list.write(&mut bytes);
        assert_eq!(Members::read(&mut &bytes[..bytes.len() - 1]), None);
        assert_eq!(Members::read(&mut &bytes[..]), is_valid.then_some(list));
    }
}

#[test]
fn one_member_changes_at_a_time() {
    use ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
    let old = members(&[1, 2], &[3]);
    let state = old.conf_state();
    assert_eq!((state.voters, state.learners), (vec![1, 2], vec![3]));
    for (new, wanted) in [
        (members(&[1, 2], &[3, 4]), Some((4, AddLearnerNode))),
        (members(&[1, 2, 3], &[]), Some((3, AddNode))),
        (members(&[1, 2], &[]), Some((3, RemoveNode))),
        (members(&[2], &[3]), Some((1, RemoveNode))),
        (members(&[2, 1], &[3]), None),
        (members(&[1, 4], &[3]), None),
        (members(&[1, 2, 3], &[4]), None),
    ] {
        let change = old.change_to(&new);
        let found = change.map(|it| (it.changes[0].node_id, it.changes[0].change_type));
        assert_eq!(found, wanted, "{new:?}");
    }
}

#[test]
fn a_frame_is_read_as_it_was_written() {
    use MessageType::*;
    let full = |msg_type| Message {
        log_term: 299,
        index: 1 << 40,
        commit: 5,
        commit_term: 6,
        reject: true,
        reject_hint: 8,
        context: b"context".to_vec().into(),
        ..message(msg_type, 300)
    };
    let kinds = [
        MsgAppend,
        MsgAppendResponse,
        MsgHeartbeat,
        MsgHeartbeatResponse,
        MsgRequestPreVote,
        MsgRequestPreVoteResponse,
        MsgRequestVote,
        MsgRequestVoteResponse,
        MsgTimeoutNow,
    ];
    let next = u64::MAX;
    let applied = 3;
    let chunk = |is_last| SnapshotStep::Chunk {
        number: 2,
        is_last,
        bytes: b"bytes"[..].into(),
    };
    let others = [
        Body::Raft(append(2)),
        Body::Quiesce(full(MsgHeartbeat)),
        Body::Join { is_empty: true },
        Body::Repair(
            7,
            RepairStep::Request {
                group: 1,
                offset: 2,
                is_urgent: true,
            },
        ),
        Body::Repair(
            7,
            RepairStep::Chunk {
                offset: 2,
                length: 9,
                bytes: "part".into(),
            },
        ),
        Body::Repair(7, RepairStep::Fork { time: 5 }),
        Body::Invite,
        Body::Snapshot(
            u64::MAX,
            SnapshotStep::Offer {
                term: 4,
                gaps: vec![(3, 4)],
            },
        ),
        Body::Snapshot(
            1,
            SnapshotStep::Accept {
                supports_checks: true,
                next,
                applied,
            },
        ),
        Body::Snapshot(1, chunk(false)),
        Body::Snapshot(1, chunk(true)),
        Body::Snapshot(1, SnapshotStep::Ack(200)),
        Body::ReadIndexRequest { round: 9, term: 4 },
        Body::Written { term: 4, index: 9 },
        Body::ReadIndexResponse {
            read_index: ReadIndex { round: 9, index: 3 },
            term: 4,
        },
    ];
    let bodies = kinds.map(|kind| Body::Raft(full(kind)));
    for written in bodies.into_iter().chain(others).map(frame) {
        let bytes = bytes_of(&written);
        let read = Frame::read(&bytes).expect("a frame");
        assert_eq!(format!("{read:?}"), format!("{written:?}"));
        // A truncated frame is either invalid or a valid shorter frame.
        for end in 0..bytes.len() {
            let short = Frame::read(&bytes[..end]);
            assert!(short.is_none_or(|short| bytes_of(&short) == bytes[..end]));
        }
    }
    for kind in [MsgHup, MsgPropose, MsgSnapshot, MsgTransferLeader] {
        assert_eq!(frame(Body::Raft(message(kind, 2))).write(), None);
    }
}

#[test]
fn malformed_and_newer_frames_are_not_read() {
    let changed = |change: fn(&mut Message)| {
        let mut message = append(3);
        change(&mut message);
        bytes_of(&frame(Body::Raft(message)))
    };
    let with_byte = |at: usize, byte: u8| {
        let mut bytes = changed(|_| {});
        bytes[at] = byte;
        bytes
    };
    let offer = |term| {
        bytes_of(&frame(Body::Snapshot(
            1,
            SnapshotStep::Offer {
                term,
                gaps: Vec::new(),
            },
        )))
    };
    let mut endless = changed(|_| {});
    endless.put_varints(&[3, u64::MAX]);
    assert!(Frame::read(&changed(|_| {})).is_some());
    for (what, bytes) in [
        ("a newer version", with_byte(0, VERSION + 1)),
        ("an unknown kind", with_byte(1, 200)),
        ("no sender", with_byte(4, 0)),
        ("to its sender", with_byte(4, 2)),
        ("no term", changed(|it| it.term = 0)),
        ("a huge index", changed(|it| it.index = NUMBER_MAX)),
        ("no term before", changed(|it| it.log_term = 0)),
        ("a future entry", changed(|it| it.entries[0].term = 4)),
        (
            "terms that descend",
            changed(|it| (it.log_term, it.entries[0].term) = (3, 2)),
        ),
        (
            "an unknown entry",
            changed(|it| it.entries[0].data = vec![200].into()),
        ),
        (
            "no members",
            changed(|it| it.entries[0].data = vec![MEMBERS, 0].into()),
        ),
        (
            "a vote with entries",
            changed(|it| it.msg_type = MessageType::MsgRequestVote),
        ),
        (
            "a long context",
            changed(|it| it.context = vec![0; 33].into()),
        ),
        ("an entry beyond the end", endless),
        ("an offer without a term", offer(0)),
        ("an offer with a huge term", offer(NUMBER_MAX)),
    ] {
        assert!(Frame::read(&bytes).is_none(), "{what}");
    }
}

#[test]
fn foreign_frames_are_dropped() {
    for (group, member, to, is_taken) in [
        (GROUP, 2, 2, true),
        (GROUP + 1, 2, 2, false),
        (GROUP, 3, 2, false),
        (GROUP, 2, 0, false),
    ] {
        let mut receiver = founder(member, None, 1);
        let sent = Frame {
            group,
            to,
            ..frame(Body::Raft(append(5)))
        };
        give(&mut receiver, &bytes_of(&sent));
        let found = (receiver.term(), receiver.last(), receiver.outbox.len());
        let wanted = if is_taken {
            (5, (2, 5), 1)
        } else {
            (1, (1, 1), 0)
        };
        assert_eq!(found, wanted, "{sent:?} at {member}");
    }
}

#[test]
fn frames_of_an_earlier_term_change_nothing() {
    let mut group = founder(2, None, 1);
    give(&mut group, &bytes_of(&frame(Body::Raft(append(5)))));
    let mut heartbeat = message(MessageType::MsgHeartbeat, 4);
    heartbeat.commit = 100;
    for body in [
        Body::Raft(append(4)),
        Body::Raft(heartbeat.clone()),
        Body::Quiesce(heartbeat),
        Body::Raft(message(MessageType::MsgRequestVote, 4)),
        Body::Raft(message(MessageType::MsgTimeoutNow, 4)),
    ] {
        let stale = Frame {
            peer: Peer(3),
            from: 3,
            ..frame(body)
        };
        give(&mut group, &bytes_of(&stale));
        let log = (group.term(), group.last(), group.committed());
        assert_eq!(log, (5, (2, 5), 1), "{stale:?}");
        assert_eq!((group.leader(), group.voted_for()), (Some(Peer(1)), None));
        assert!(!group.is_broken() && !group.is_quiescent(), "{stale:?}");
    }
}

#[test]
fn a_member_that_lacks_acknowledged_entries_gives_up() {
    let mut group = founder(2, None, 1);
    let mut heartbeat = message(MessageType::MsgHeartbeat, 2);
    heartbeat.commit = 2;
    give(&mut group, &bytes_of(&frame(Body::Raft(heartbeat))));
    assert!(group.is_broken());
    give(&mut group, &bytes_of(&frame(Body::Raft(append(2)))));
    assert!(group.outbox.is_empty() && group.last() == (1, 1));
}
