//! Builds the [`Fanout`] of a subject with several recipients. *Runs when an answer (the result of
//! a subject lookup) is built.* A delivery's *head* is the start of its `MSG` line.

use super::fanout::{Fanout, GroupFanout, GroupPart, Target};
use super::groups::{Group, GroupId, coalesce_weights, merge_weights, total_weight};
use super::{FAR, Scratch, Subscribers, SubscriptionId};
use trunkline_base::budget::cost;
use trunkline_base::ids::{ShardSet, Slot};
use trunkline_base::key_table::KeyTable;
use trunkline_base::limits::{GROUP_MEMBERS_LISTED, RENDERED_HEADS_BYTES_MAX};
use trunkline_protocols::protocol::dialect::client;

/// Maximum number of groups in an answer that are searched linearly.
const LINEAR_SEARCH_GROUPS_MAX: usize = 8;

impl Subscribers {
    /// Builds the fanout for a subject from `shards` and from the plain subscriptions, links and
    /// patterns in `scratch`.
    pub(super) fn build_fanout(
        &self,
        subject: &[u8],
        scratch: &Scratch,
        shards: ShardSet,
    ) -> Fanout {
        let mut fanout = Fanout {
            shards,
            links: scratch.links.clone(),
            has_links: !scratch.links.is_empty(),
            ..Fanout::default()
        };

        fanout.targets.reserve_exact(scratch.plain.len());
        let mut head_bytes = subject.len() * fanout.links.len();
        for id in &scratch.plain {
            let previous = fanout.targets.last().copied();
            let target = self.build_target(&mut fanout, previous, *id, subject);
            fanout.targets.push(target);
            head_bytes += subject.len() + self.subscriptions[*id].sid.as_slice().len();
        }

        for pattern in &scratch.patterns {
            for (id, group) in self.groups.for_pattern(*pattern) {
                self.merge_group(&mut fanout, id, group);
            }
        }
        let mut groups = std::mem::take(&mut fanout.groups);
        for group in &mut groups {
            self.finish_group(&mut fanout, group, subject);
        }

        // Drop the groups to all of whose members the subject is denied.
        if !groups.iter().all(has_members) {
            groups.retain(has_members);
            fanout.group_index = self.build_group_index(&groups);
        }
        fanout.groups = groups;

        fanout.heads_cost = (fanout.targets.len() + fanout.links.len()) * cost::DELIVERY
            + fanout.groups.len() * cost::QUEUE_PICK
            + head_bytes / cost::COPIED_BYTES_PER_STEP;
        fanout.heads.shrink_to_fit();
        fanout
    }

    /// Adds one pattern's queue group. Groups with the same name are one group, whatever patterns
    /// their members have (nats-server, `sublist.go`).
    fn merge_group(&self, fanout: &mut Fanout, id: GroupId, group: &Group) {
        self.meter
            .count(cost::NODE + group.name.len() / cost::SUBJECT_BYTES);
        let index = self
            .index_of_group(fanout, &group.name)
            .unwrap_or_else(|| self.add_group(fanout, &group.name));

        let merged = &mut fanout.groups[index];
        let first_member = merged.local_count;
        merged.parts.push(GroupPart { id, first_member });
        merged.local_count = merged.local_count.saturating_add(group.weight());
        merge_weights(&mut merged.peer_weights, group.peer_weights.iter().copied());
        merge_weights(&mut merged.links, near_links(&group.links));
        merge_weights(&mut merged.far_links, far_links(&group.links));
        merge_weights(&mut merged.peer_links, near_links(&group.peer_links));
        merge_weights(&mut merged.peer_far_links, far_links(&group.peer_links));
    }

    /// Lists the local members of a merged group, unless there are too many, and sums its weights.
    fn finish_group(&self, fanout: &mut Fanout, group: &mut GroupFanout, subject: &[u8]) {
        if group.local_count as usize <= GROUP_MEMBERS_LISTED {
            let count_before_denials = group.local_count;
            self.list_members(fanout, group, subject);
            fanout.may_deny_members |= group.local_count < count_before_denials;
        } else {
            fanout.may_deny_members |= self.has_denied_subjects();
            fanout.unlisted_members = fanout.unlisted_members.saturating_add(group.local_count);
        }

        // Members behind another shard's links count as that shard's.
        if !group.peer_links.is_empty() {
            for (link, weight) in &group.peer_links {
                group.peer_weights.push((link.shard, *weight));
            }
            coalesce_weights(&mut group.peer_weights);
        }

        group.link_weight = total_weight(&group.links);
        let remote_weight = total_weight(&group.peer_weights).saturating_add(group.link_weight);
        group.weight = remote_weight.saturating_add(group.local_count);
        fanout.has_links |= group.link_weight > 0 || !group.far_links.is_empty();
    }

    /// Lists a group's local members in the answer, except those to which the subject is denied.
    fn list_members(&self, fanout: &mut Fanout, group: &mut GroupFanout, subject: &[u8]) {
        group.members.reserve_exact(group.local_count as usize);
        for part in std::mem::take(&mut group.parts) {
            for id in &self.groups.get(part.id).members {
                if self.denied.is_empty() || !self.is_denied(*id, subject, &group.name) {
                    let previous = group.members.last().copied();
                    let target = self.build_target(fanout, previous, *id, subject);
                    group.members.push(target);
                }
            }
        }
        group.local_count = u32::try_from(group.members.len()).unwrap_or(u32::MAX);

        let mut slots: Vec<Slot> = group.members.iter().map(|member| member.slot).collect();
        slots.sort_unstable();
        group.has_distinct_connections = slots.windows(2).all(|pair| pair[0] != pair[1]);
    }

    /// Builds the target for a subscription. Its head is stored if the size limit allows, and is
    /// shared with the target `previous` if they are equal.
    fn build_target(
        &self,
        fanout: &mut Fanout,
        previous: Option<Target>,
        id: SubscriptionId,
        subject: &[u8],
    ) -> Target {
        let subscription = &self.subscriptions[id];
        let has_capacity = fanout.heads.len() < RENDERED_HEADS_BYTES_MAX;
        fanout.lacks_heads |= !has_capacity;
        let start = fanout.heads.len();
        if has_capacity {
            let sid = subscription.sid.as_slice();
            client::write_head(&self.client_subject(id, subject), sid, &mut fanout.heads);
        }

        let head = start..fanout.heads.len();
        match previous {
            Some(previous) if fanout.heads[head.clone()] == *fanout.head(&previous) => {
                fanout.heads.truncate(start);
                previous.with_same_head(subscription.slot, id)
            }
            _ => Target::new(subscription.slot, id, head),
        }
    }

    fn add_group(&self, fanout: &mut Fanout, name: &[u8]) -> usize {
        let index = fanout.groups.len();
        fanout.groups.push(GroupFanout {
            name: name.into(),
            ..GroupFanout::default()
        });

        if fanout.group_index.is_empty() {
            fanout.group_index = self.build_group_index(&fanout.groups);
        } else {
            let index = u32::try_from(index).expect("groups have numbers of 32 bits");
            fanout
                .group_index
                .insert(self.groups.name_hash(name), index);
        }
        index
    }

    /// Indexes groups by name. Returns an empty table for a few groups, which are searched
    /// linearly.
    fn build_group_index(&self, groups: &[GroupFanout]) -> KeyTable {
        let mut index_by_name = KeyTable::new();
        if groups.len() > LINEAR_SEARCH_GROUPS_MAX {
            for (index, group) in (0..).zip(groups) {
                index_by_name.insert(self.groups.name_hash(&group.name), index);
            }
        }
        index_by_name
    }
}

fn has_members(group: &GroupFanout) -> bool {
    group.weight > 0 || !group.far_links.is_empty() || !group.peer_far_links.is_empty()
}

/// The links whose members are in this cluster.
fn near_links<K: Copy>(links: &[(K, u32)]) -> impl Iterator<Item = (K, u32)> {
    links
        .iter()
        .copied()
        .filter(|(_, weight)| weight & FAR == 0)
}

/// The links whose members are outside this cluster, with their member counts.
fn far_links<K: Copy>(links: &[(K, u32)]) -> impl Iterator<Item = (K, u32)> {
    let far_links = links.iter().filter(|(_, weight)| weight & FAR != 0);
    far_links.map(|(link, weight)| (*link, weight & !FAR))
}
