//! The Cluster service, which lists and changes members. As in etcd, its response headers have revision 0.
//!
//! Changes are carried out in `membership`, and validated in `replica/src/membership/change_rules.rs` and
//! `kv/src/store/apply/members.rs`.

use super::membership;
use crate::{
    member::{Admin, Member},
    rpc::{caller::Caller, response_header::header},
};
use host::Url;
use proto::{
    Error,
    cluster::MemberReplaceRequest,
    etcdserverpb::{
        self, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
        MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
        ResponseHeader,
    },
    node::{Member as NodeMember, UpdateMember, command::Op, reconfigure::Change},
};

pub async fn member_list<M: Member>(
    member: &M,
    request: MemberListRequest,
    caller: &Caller,
) -> Result<MemberListResponse, Error> {
    if request.linearizable {
        caller.read_index(member).await?;
    }
    let (header, members) = header_and_members(member);
    Ok(MemberListResponse { header, members })
}

pub async fn member_add<M: Member>(
    member: &M,
    request: MemberAddRequest,
    caller: &Caller,
) -> Result<MemberAddResponse, Error> {
    let new = NodeMember {
        peer_urls: peer_urls(&request.peer_ur_ls)?,
        is_learner: request.is_learner,
        ..NodeMember::default()
    };
    let added = membership::add(member, new, caller).await?;
    Ok(add_response(member, &added))
}

pub async fn member_replace<M: Admin>(
    member: &M,
    request: MemberReplaceRequest,
    caller: &Caller,
) -> Result<MemberAddResponse, Error> {
    let urls = match &request.peer_ur_ls[..] {
        [] => None,
        urls => Some(peer_urls(urls)?),
    };
    let added = membership::replace(member, request.id, urls, caller).await?;
    Ok(add_response(member, &added))
}

fn add_response<M: Member>(member: &M, added: &NodeMember) -> MemberAddResponse {
    let (header, members) = header_and_members(member);
    MemberAddResponse {
        header,
        member: Some(to_etcd(added)),
        members,
    }
}

pub async fn member_remove<M: Admin>(
    member: &M,
    request: MemberRemoveRequest,
    caller: &Caller,
) -> Result<MemberRemoveResponse, Error> {
    membership::remove(member, request.id, caller).await?;
    let (header, mut members) = header_and_members(member);
    // A member that removes itself may learn of the commit from a peer, before it has applied the entry.
    members.retain(|other| other.id != request.id);
    Ok(MemberRemoveResponse { header, members })
}

pub async fn member_promote<M: Member>(
    member: &M,
    request: MemberPromoteRequest,
    caller: &Caller,
) -> Result<MemberPromoteResponse, Error> {
    membership::reconfigure(member, Change::Promote(request.id), caller).await?;
    let (header, members) = header_and_members(member);
    Ok(MemberPromoteResponse { header, members })
}

pub async fn member_update<M: Member>(
    member: &M,
    request: MemberUpdateRequest,
    caller: &Caller,
) -> Result<MemberUpdateResponse, Error> {
    let update = UpdateMember {
        id: request.id,
        peer_urls: peer_urls(&request.peer_ur_ls)?,
    };
    membership::change(member, Op::UpdateMember(update), caller).await?;
    let (header, members) = header_and_members(member);
    Ok(MemberUpdateResponse { header, members })
}

/// Validates peer URLs and returns them sorted, as etcd stores them.
fn peer_urls(given: &[String]) -> Result<Vec<String>, Error> {
    let read = |url: &String| Url::parse(url, "a request").map(|url| url.as_str().to_owned());
    let mut urls: Vec<String> = given
        .iter()
        .map(read)
        .collect::<Result<_, _>>()
        .map_err(|_| Error::MemberBadURLs)?;
    urls.sort();
    urls.dedup();
    if urls.is_empty() {
        Err(Error::MemberBadURLs)
    } else {
        Ok(urls)
    }
}

fn header_and_members<M: Member>(member: &M) -> (Option<ResponseHeader>, Vec<etcdserverpb::Member>) {
    let mut members: Vec<_> = member.view().membership().members.iter().map(to_etcd).collect();
    members.sort_by_key(|member| member.id);
    (Some(header(member, 0)), members)
}

/// Converts a member to etcd's message. The name and client URLs are empty until the member has published them.
fn to_etcd(member: &NodeMember) -> etcdserverpb::Member {
    etcdserverpb::Member {
        id: member.id,
        name: if member.has_served() {
            member.name.clone()
        } else {
            String::new()
        },
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: member.is_learner,
    }
}
