//! Applies membership changes. The member table is also Raft's configuration. The replica reads the table after
//! applying the entry, so a change that is rejected here never reaches Raft.
//!
//! Checks that depend on runtime state, such as which members are reachable and how far a learner lags, are not done
//! here. The leader does them before it proposes the change, in `replica/src/membership/change_rules.rs`.

use crate::{
    engine::Engine,
    format::layout,
    store::{apply::response::Response, writer::Writer},
};
use bytes::Bytes;
use prost::Message;
use proto::{
    Error, STAGED_RESTORES_FROM,
    node::{
        AddMember, ChangeZones, Heartbeat, LabelMember, Member, Membership, PublishMember, Reconfigure, Restore,
        UpdateMember, change_zones, reconfigure::Change,
    },
};
use std::sync::Arc;

/// Maximum number of its source's endpoints that a standby remembers.
const SOURCE_ENDPOINTS_MAX: usize = 32;

const ZONE_NOT_FOUND: Error = Error::FailedPrecondition("dipper: no member is in this zone");
const DRAIN_LEAVES_NO_QUORUM: Error =
    Error::FailedPrecondition("dipper: the voters outside the drained zones would not be a quorum");

pub(crate) fn publish<E: Engine>(writer: &mut Writer<'_, E>, request: &PublishMember) {
    change(writer, |membership| {
        if let Some(member) = member_mut(membership, request.id) {
            member.name.clone_from(&request.name);
            member.client_urls.clone_from(&request.client_urls);
        }
    });
}

pub(crate) fn raise_version<E: Engine>(writer: &mut Writer<'_, E>, version: u32) {
    let time_ms = writer.time_ms;
    change(writer, |membership| {
        // The lag is unknown until the first heartbeat that this version records.
        if membership.follows && membership.version < STAGED_RESTORES_FROM && version >= STAGED_RESTORES_FROM {
            membership.current_ms = time_ms;
        }
        membership.version = membership.version.max(version);
    });
}

pub(crate) fn reconfigure<E: Engine>(writer: &mut Writer<'_, E>, request: &Reconfigure) -> Result<Response, Error> {
    let current = &writer.registry.membership;
    match request.change.as_ref() {
        Some(Change::Add(add)) => {
            let member = check_add(current, add)?.clone();
            reconfigured(writer, |membership| membership.members.push(member));
        }
        Some(Change::Remove(id)) => {
            let member = member(current, *id)?;
            if !member.is_learner && current.voters().count() == 1 {
                return Err(Error::MemberNotEnoughStarted);
            }
            reconfigured(writer, |membership| {
                membership.members.retain(|member| member.id != *id);
                membership.removed.push(*id);
            });
        }
        Some(Change::Promote(id)) => {
            if !member(current, *id)?.is_learner {
                return Err(Error::MemberNotLearner);
            }
            reconfigured(writer, |membership| {
                if let Some(member) = member_mut(membership, *id) {
                    (member.is_learner, member.replaces) = (false, 0);
                }
            });
        }
        None => panic!("a change of members was written by a newer dipper: this build does not know its kind"),
    }
    Ok(Response::ChangeMembers)
}

/// Updates a member's peer URLs. Other fields, including the learner flag, are unchanged.
pub(crate) fn update<E: Engine>(writer: &mut Writer<'_, E>, request: &UpdateMember) -> Result<Response, Error> {
    let current = &writer.registry.membership;
    member(current, request.id)?;
    check_urls(current, &request.peer_urls, &[request.id])?;
    change(writer, |membership| {
        if let Some(member) = member_mut(membership, request.id) {
            member.peer_urls.clone_from(&request.peer_urls);
        }
    });
    Ok(Response::ChangeMembers)
}

pub(crate) fn dismiss<E: Engine>(writer: &mut Writer<'_, E>, id: u64) -> Result<Response, Error> {
    member(&writer.registry.membership, id)?;
    change(writer, |membership| {
        if let Some(member) = member_mut(membership, id) {
            member.is_dismissed = true;
        }
    });
    Ok(Response::ChangeMembers)
}

pub(crate) fn label<E: Engine>(writer: &mut Writer<'_, E>, request: &LabelMember) -> Result<Response, Error> {
    member(&writer.registry.membership, request.id)?;
    change(writer, |membership| {
        if let Some(member) = member_mut(membership, request.id) {
            member.zone.clone_from(&request.zone);
        }
    });
    Ok(Response::ChangeMembers)
}

/// Changes the preferred or the drained zones. The check that a drain leaves a quorum is done here, so that two
/// concurrent drains cannot both pass it.
pub(crate) fn change_zones<E: Engine>(writer: &mut Writer<'_, E>, request: &ChangeZones) -> Result<Response, Error> {
    let current = &writer.registry.membership;
    let (mut preferred, mut drained) = (current.preferred_zones.clone(), current.drained_zones.clone());
    let check_known = |zone: &String| {
        let is_known = !zone.is_empty() && current.members.iter().any(|member| member.zone == *zone);
        if is_known { Ok(()) } else { Err(ZONE_NOT_FOUND) }
    };
    match request.change.as_ref() {
        Some(change_zones::Change::Prefer(names)) => {
            preferred.clear();
            for zone in &names.zones {
                check_known(zone)?;
                if !preferred.contains(zone) {
                    preferred.push(zone.clone());
                }
            }
        }
        Some(change_zones::Change::Drain(zone)) => {
            check_known(zone)?;
            if let Err(position) = drained.binary_search(zone) {
                drained.insert(position, zone.clone());
                let remaining = current.voters().filter(|voter| !drained.contains(&voter.zone));
                if remaining.count() <= current.voters().count() / 2 {
                    return Err(DRAIN_LEAVES_NO_QUORUM);
                }
            }
        }
        // A drained zone may have lost all its members in the meantime.
        Some(change_zones::Change::Undrain(zone)) if drained.contains(zone) => drained.retain(|other| other != zone),
        Some(change_zones::Change::Undrain(zone)) => check_known(zone)?,
        None => panic!("a change of zones was written by a newer dipper: this build does not know its kind"),
    }
    change(writer, |membership| {
        (membership.preferred_zones, membership.drained_zones) = (preferred, drained);
    });
    Ok(Response::ChangeMembers)
}

/// Starts to follow the keys with `prefixes` of another cluster, or all its keys.
pub(super) fn begin_following<E: Engine>(writer: &mut Writer<'_, E>, prefixes: &[Bytes]) {
    change(writer, |membership| {
        membership.follows = true;
        membership.followed_prefixes = prefixes.to_vec();
        membership.source_mark = None;
    });
}

/// Records when a standby was last current, and where its source is.
pub(super) fn record_heartbeat<E: Engine>(writer: &mut Writer<'_, E>, heartbeat: &Heartbeat) {
    if writer.registry.membership.version < STAGED_RESTORES_FROM {
        return;
    }
    let time_ms = writer.time_ms;
    change(writer, |membership| {
        // A clock that was ahead must not hide a later lag, so this may go back.
        if let Some(lag_ms) = heartbeat.lag_ms {
            membership.current_ms = time_ms.saturating_sub(lag_ms);
        }
        membership.source_mark = heartbeat.mark.or(membership.source_mark);
        let fill = membership.restore.as_mut().and_then(|fill| fill.standby.as_mut());
        // `follow --end` looks for the source at each of them, so an earlier one still counts.
        if let Some(endpoints) = fill.map(|standby| &mut standby.source_endpoints) {
            let new = heartbeat.source_endpoints.iter().filter(|url| !endpoints.contains(url));
            let new: Vec<String> = new.take(SOURCE_ENDPOINTS_MAX).cloned().collect();
            endpoints.extend(new);
            endpoints.drain(..endpoints.len().saturating_sub(SOURCE_ENDPOINTS_MAX));
        }
    });
}

/// Keeps the moves that have begun their switch from opening this standby.
pub(super) fn abandon_moves<E: Engine>(writer: &mut Writer<'_, E>) {
    change(writer, |membership| membership.abandoned_moves += 1);
}

/// Stops following another cluster, which lets clients write.
pub(crate) fn end_following<E: Engine>(writer: &mut Writer<'_, E>) {
    change(writer, |membership| {
        membership.follows = false;
        membership.followed_prefixes.clear();
        membership.current_ms = 0;
        membership.source_mark = None;
    });
}

/// Stores the record of the latest restore.
pub(super) fn set_restore<E: Engine>(writer: &mut Writer<'_, E>, restore: &Restore) {
    if writer.registry.membership.restore.as_ref() != Some(restore) {
        change(writer, |membership| membership.restore = Some(restore.clone()));
    }
}

/// Returns the membership with `own` as the only member and voter. All other IDs are marked as removed.
pub(crate) fn only(current: &Membership, own: &Member) -> Membership {
    let (mut alone, id) = (current.clone(), own.id);
    // The member may have applied its own removal.
    alone.members = vec![current.member(id).unwrap_or(own).clone()];
    alone.removed.retain(|removed| *removed != id);
    for member in &mut alone.members {
        (member.is_learner, member.replaces, member.is_dismissed) = (false, 0, false);
    }
    let others = current
        .members
        .iter()
        .map(|member| member.id)
        .filter(|other| *other != id);
    alone.removed.extend(others);
    // The clients have no other member to go to.
    alone.drained_zones.clear();
    alone.conf_state = Bytes::new();
    alone
}

fn check_add<'a>(current: &Membership, add: &'a AddMember) -> Result<&'a Member, Error> {
    let added = add.member.as_ref().ok_or(Error::MemberBadURLs)?;
    if current.removed.contains(&added.id) || member(current, added.id).is_ok() {
        return Err(Error::MemberExist);
    }
    if added.replaces != 0 {
        member(current, added.replaces)?;
    }
    // A replacement may reuse the address of the member that it replaces.
    check_urls(current, &added.peer_urls, &[added.replaces])?;
    let learners = current.members.len() - current.voters().count();
    if added.is_learner && learners >= add.learners_max as usize {
        return Err(Error::TooManyLearners);
    }
    Ok(added)
}

/// Returns an error if one of `urls` already belongs to a member that is not listed in `except`.
fn check_urls(current: &Membership, urls: &[String], except: &[u64]) -> Result<(), Error> {
    let others = current.members.iter().filter(|member| !except.contains(&member.id));
    if others
        .flat_map(|member| &member.peer_urls)
        .any(|url| urls.contains(url))
    {
        return Err(Error::PeerURLExist);
    }
    Ok(())
}

fn member(current: &Membership, id: u64) -> Result<&Member, Error> {
    current.member(id).ok_or(Error::MemberNotFound)
}

fn member_mut(membership: &mut Membership, id: u64) -> Option<&mut Member> {
    membership.members.iter_mut().find(|member| member.id == id)
}

fn reconfigured<E: Engine>(writer: &mut Writer<'_, E>, how: impl FnOnce(&mut Membership)) {
    change(writer, |membership| {
        how(membership);
        // Clear the stored Raft configuration, which is now stale. Only older releases read `conf_state`, and they
        // cannot open a store whose membership has changed.
        membership.conf_state = Bytes::new();
    });
}

pub(super) fn change<E: Engine>(writer: &mut Writer<'_, E>, how: impl FnOnce(&mut Membership)) {
    let mut membership = (*writer.registry.membership).clone();
    how(&mut membership);
    writer.set_with_state(
        Bytes::from_static(layout::MEMBERSHIP),
        Some(membership.encode_to_vec().into()),
    );
    writer.registry.membership = Arc::new(membership);
}

#[cfg(test)]
mod tests {
    use proto::node::{Command, CommandBatch, DismissMember, command::Op};

    use super::*;
    use crate::{LogEntry, MemoryEngine, Store, StoreOptions};

    fn entry(index: u64, op: Op) -> LogEntry {
        let changes_members = matches!(op, Op::Reconfigure(_));
        let batch = CommandBatch {
            version: proto::COMMAND_VERSION,
            commands: vec![Command::from(op)],
            ..CommandBatch::default()
        };
        LogEntry {
            index,
            term: 1,
            data: batch.encode_to_vec().into(),
            changes_members,
        }
    }

    fn members_of(ids: &[u64]) -> Membership {
        let member = |id: &u64| Member {
            id: *id,
            peer_urls: vec![format!("http://m{id}:1")],
            ..Member::default()
        };
        Membership {
            cluster_id: 1,
            members: ids.iter().map(member).collect(),
            conf_state: "of an earlier release".into(),
            ..Membership::default()
        }
    }

    /// A store with helpers for changing its members.
    struct Members(Store<MemoryEngine>);

    impl Members {
        fn change(&mut self, op: Op) -> Result<(), Error> {
            let entry = entry(self.0.applied().index + 1, op);
            self.0.apply(&[entry]).remove(0).results.remove(0).map(drop)
        }

        fn reconfigure(&mut self, change: Change) -> Result<(), Error> {
            self.change(Op::Reconfigure(Reconfigure { change: Some(change) }))
        }

        fn add(&mut self, id: u64, url: &str, is_learner: bool, replaces: u64) -> Result<(), Error> {
            let member = Member {
                id,
                peer_urls: vec![url.to_owned()],
                is_learner,
                replaces,
                ..Member::default()
            };
            self.reconfigure(Change::Add(AddMember {
                member: Some(member),
                learners_max: 1,
            }))
        }

        fn ids(&self) -> Vec<u64> {
            self.0.membership().members.iter().map(|member| member.id).collect()
        }
    }

    #[test]
    fn membership_changes_follow_etcd_rules() {
        let engine = MemoryEngine::new();
        let mut store = Store::open(engine.clone(), StoreOptions::default());
        assert!(store.is_empty() && store.membership().members.is_empty());
        store.bootstrap(members_of(&[1, 2, 3]));
        let mut members = Members(store);
        let publish = PublishMember {
            id: 3,
            name: "m".into(),
            client_urls: vec!["http://c".into()],
        };
        assert_eq!(members.change(Op::PublishMember(publish)), Ok(()));

        assert_eq!(members.add(3, "http://new:1", false, 0), Err(Error::MemberExist));
        assert_eq!(members.add(4, "http://m2:1", false, 0), Err(Error::PeerURLExist));
        assert_eq!(members.add(4, "http://m2:1", true, 9), Err(Error::MemberNotFound));
        assert_eq!(members.reconfigure(Change::Promote(3)), Err(Error::MemberNotLearner));
        assert_eq!(members.reconfigure(Change::Promote(4)), Err(Error::MemberNotFound));
        assert!(!members.0.membership().conf_state.is_empty(), "nothing has changed");
        assert_eq!(
            members.add(4, "http://m2:1", true, 2),
            Ok(()),
            "a replacement may reuse the address"
        );
        assert!(members.0.membership().conf_state.is_empty());
        assert_eq!(members.add(5, "http://new:1", true, 0), Err(Error::TooManyLearners));

        let update = |id, url: &str| {
            Op::UpdateMember(UpdateMember {
                id,
                peer_urls: vec![url.to_owned()],
            })
        };
        assert_eq!(members.change(update(4, "http://m3:1")), Err(Error::PeerURLExist));
        assert_eq!(members.change(update(4, "http://m4:1")), Ok(()));
        assert!(
            members.0.membership().members[3].is_learner,
            "an update changes only the URLs"
        );
        assert_eq!(members.change(Op::DismissMember(DismissMember { id: 2 })), Ok(()));
        assert_eq!(
            members.change(Op::DismissMember(DismissMember { id: 5 })),
            Err(Error::MemberNotFound)
        );
        assert_eq!(members.reconfigure(Change::Remove(2)), Ok(()));
        assert_eq!(members.reconfigure(Change::Remove(2)), Err(Error::MemberNotFound));
        assert_eq!(
            members.add(2, "http://new:1", false, 0),
            Err(Error::MemberExist),
            "an id is used once"
        );
        assert_eq!(members.reconfigure(Change::Promote(4)), Ok(()));
        assert_eq!(members.ids(), [1, 3, 4]);
        for id in [1, 3] {
            assert_eq!(members.reconfigure(Change::Remove(id)), Ok(()));
        }
        assert_eq!(
            members.reconfigure(Change::Remove(4)),
            Err(Error::MemberNotEnoughStarted)
        );

        members.0.flush();
        let reopened = Store::open(engine.crash(), StoreOptions::default());
        assert_eq!(reopened.membership(), members.0.membership());
        assert_eq!(reopened.membership().removed, [2, 1, 3]);

        let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
        store.bootstrap(members_of(&[1, 2, 3]));
        store.keep_only(&members_of(&[2]).members[0], 1, None);
        let reopened = Store::open(store.engine().crash(), StoreOptions::default());
        assert_eq!(
            (reopened.membership().members.len(), &reopened.membership().removed[..]),
            (1, &[1, 3][..])
        );
    }

    #[test]
    #[should_panic(expected = "a membership change must be applied alone")]
    fn membership_change_must_be_applied_alone() {
        let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
        store.bootstrap(members_of(&[1, 2]));
        let dismiss = Op::DismissMember(DismissMember { id: 1 });
        let change = Some(Change::Remove(1));
        store.apply(&[entry(1, dismiss), entry(2, Op::Reconfigure(Reconfigure { change }))]);
    }
}
