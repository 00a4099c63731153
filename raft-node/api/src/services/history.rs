//! The History service: reports who changed a key and when, and maps a time to a revision. Read permission on a key
//! also grants access to its history.

use kv::{AtTime, Event, PrevKv, Reserve, View, engine::Engine};
use proto::{
    Error, KeyRange,
    history::{
        Change, KeyHistoryRequest, KeyHistoryResponse, RangeHistoryRequest, RangeHistoryResponse, RevisionAtRequest,
        RevisionAtResponse,
    },
};

use crate::{
    limits::{HISTORY_BYTES, HISTORY_CHANGES},
    member::Member,
    rpc::{
        call::Call,
        metered_read::{Effort, explain_size, with_encoding},
    },
};

pub(crate) async fn revision_at<M: Member>(
    member: &M,
    request: RevisionAtRequest,
    call: &Call<'_, M>,
) -> Result<RevisionAtResponse, Error> {
    let view = member.read_index(call.caller.deadline).await?;
    let (revision, time_ms) = match call
        .read(Effort::Scan, move |_| Ok(view.at_time(request.time_ms)))
        .await?
    {
        AtTime::Revision(revision, time_ms) => (revision, time_ms),
        AtTime::Before(time_ms) => (0, time_ms),
    };
    Ok(RevisionAtResponse { revision, time_ms })
}

pub(crate) async fn key_history<M: Member>(
    member: &M,
    request: KeyHistoryRequest,
    call: &Call<'_, M>,
) -> Result<KeyHistoryResponse, Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    let view = member.read_index(call.caller.deadline).await?;
    view.auth()
        .may_read(&call.caller.principal, &KeyRange::Key(request.key.clone()))?;
    let before = match request.before_revision {
        0 => i64::MAX,
        given => given,
    };
    let count = match request.count {
        0 => HISTORY_CHANGES,
        given => given as usize,
    };
    let read = move |reserve: Reserve<'_>| {
        let (events, more) = view.last_events(&request.key, before, count, HISTORY_BYTES);
        with_encoding(reserve)(events.iter().map(Event::bytes).sum())?;
        let changes = events.iter().map(|event| change(&view, event)).collect();
        Ok(KeyHistoryResponse { changes, more })
    };
    call.read(Effort::Scan, read).await
}

pub(crate) async fn range_history<M: Member>(
    member: &M,
    request: RangeHistoryRequest,
    call: &Call<'_, M>,
) -> Result<RangeHistoryResponse, Error> {
    let view = member.read_index(call.caller.deadline).await?;
    let range = KeyRange::new(request.key, request.range_end);
    view.auth().may_read(&call.caller.principal, &range)?;
    let read = move |reserve: Reserve<'_>| {
        let from = match request.from_revision {
            0 => view.compact_revision().max(1),
            given => given,
        };
        let page = view.events_metered(&range, from, (HISTORY_BYTES, PrevKv::With), &mut with_encoding(reserve))?;
        let page = page.map_err(|_| Error::Compacted)?;
        Ok(RangeHistoryResponse {
            changes: page.events.iter().map(|event| change(&view, event)).collect(),
            next_revision: Some(page.next_revision)
                .filter(|next| *next <= view.revision())
                .unwrap_or_default(),
        })
    };
    let page = call.read(Effort::Scan, read).await;
    page.map_err(|error| explain_size(error, "the changes of one revision", "use a narrower range"))
}

fn change<E: Engine>(view: &View<E>, event: &Event) -> Change {
    let origin = view.origin(event.revision);
    Change {
        event: Some(event.to_proto(PrevKv::With)),
        time_ms: origin.time_ms,
        user: origin.user,
        client: String::from_utf8_lossy(&origin.client).into_owned(),
        is_expiry: origin.is_expiry,
    }
}
