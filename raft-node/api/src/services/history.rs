//! The History service: reports who changed a key and when, and maps a time to a revision. Read permission on a key
//! also grants access to its history.

use kv::{AtTime, Event, PrevKv, Reserve, View, engine::Engine};
use proto::{
    Error, KeyRange,
    history::{
        Change, KeyHistoryRequest, KeyHistoryResponse, ListRestoresRequest, ListRestoresResponse, RangeHistoryRequest,
        RangeHistoryResponse, RevisionAtRequest, RevisionAtResponse,
    },
    node::RestoreRecord,
};

use crate::{
    limits::{HISTORY_BYTES, HISTORY_CHANGES},
    member::Member,
    rpc::{
        call::Call,
        caller::Caller,
        metered_read::{Effort, explain_size, with_encoding},
    },
};

pub(crate) async fn revision_at<M: Member>(
    member: &M,
    request: RevisionAtRequest,
    call: &Call<'_, M>,
) -> Result<RevisionAtResponse, Error> {
    let view = call.caller.read_index(member).await?;
    view.refuse_if_cleared()?;
    let (revision, time_ms) = match call
        .read(Effort::Scan, move |_| Ok(view.at_time(request.time_ms)))
        .await?
    {
        AtTime::Revision(revision, time_ms) => (revision, time_ms),
        AtTime::Before(time_ms) => (0, time_ms),
    };
    Ok(RevisionAtResponse { revision, time_ms })
}

/// Lists the finished restores. Only root sees who ran them, and the files and buckets that they name.
pub async fn list_restores<M: Member>(
    member: &M,
    _: ListRestoresRequest,
    caller: &Caller,
) -> Result<ListRestoresResponse, Error> {
    let view = caller.read_index(member).await?;
    Ok(ListRestoresResponse {
        restores: visible_restores(&view, caller),
    })
}

/// Returns the finished restores as `caller` may see them.
pub(super) fn visible_restores<E: Engine>(view: &View<E>, caller: &Caller) -> Vec<RestoreRecord> {
    let is_root = view.auth().may_administer(&caller.principal).is_ok();
    let visible = |record: &RestoreRecord| if is_root { record.clone() } else { record.redacted() };
    view.membership().finished_restores().map(visible).collect()
}

pub(crate) async fn key_history<M: Member>(
    member: &M,
    request: KeyHistoryRequest,
    call: &Call<'_, M>,
) -> Result<KeyHistoryResponse, Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    let view = call.caller.read_index(member).await?;
    view.refuse_if_cleared()?;
    view.auth()
        .may_read(&call.caller.principal, &KeyRange::Key(request.key.clone()))?;
    let arrived_at = view.moved().check(&KeyRange::Key(request.key.clone()))?;
    let before = match request.before_revision {
        0 => i64::MAX,
        given => given,
    };
    let count = match request.count {
        0 => HISTORY_CHANGES,
        given => given as usize,
    };
    let read = move |reserve: Reserve<'_>| {
        let (mut events, mut more) = view.last_events(&request.key, before, count, HISTORY_BYTES);
        // The key's history begins with its arrival. Earlier events are those of moves, not of clients.
        if let Some(first) = events.iter().position(|event| event.revision < arrived_at) {
            events.truncate(first);
            more = false;
        }
        with_encoding(reserve)(events.iter().map(Event::bytes).sum())?;
        let changes = events.iter().map(|event| change(&view, event)).collect();
        Ok(KeyHistoryResponse { changes, more })
    };
    let changes = call.read(Effort::Scan, read).await;
    changes.map_err(|error| explain_size(error, "the values of this key", "read one revision at a time"))
}

pub(crate) async fn range_history<M: Member>(
    member: &M,
    request: RangeHistoryRequest,
    call: &Call<'_, M>,
) -> Result<RangeHistoryResponse, Error> {
    let view = call.caller.read_index(member).await?;
    view.refuse_if_cleared()?;
    if request.key.is_empty() && request.range_end.is_empty() {
        return call
            .read(Effort::Scan, move |_| Ok(times(&view, request.from_revision)))
            .await;
    }
    let range = KeyRange::new(request.key, request.range_end);
    view.auth().may_read(&call.caller.principal, &range)?;
    let first = view.moved().check(&range)? + 1;
    let read = move |reserve: Reserve<'_>| match request.from_revision {
        0 => page(&view, &range, view.compact_revision().max(first), reserve),
        from if first > 1 && from < first => Err(Error::Compacted),
        from => page(&view, &range, from, reserve),
    };
    let page = call.read(Effort::Scan, read).await;
    page.map_err(|error| explain_size(error, "the changes of one revision", "use a narrower range"))
}

/// Reads a page of revisions with only their times, which `RevisionAt` gives to every user too.
fn times<E: Engine>(view: &View<E>, from: i64) -> RangeHistoryResponse {
    const PAGE_REVISIONS: usize = 4096;
    let from = from.max(view.compact_revision()).max(1);
    // An arrival may have skipped billions of revisions.
    let mut revisions = view.next_changed_revision(from)..=view.revision();
    let changes = revisions.by_ref().take(PAGE_REVISIONS).map(|revision| {
        let mut change = Change::default();
        change
            .event
            .get_or_insert_default()
            .kv
            .get_or_insert_default()
            .mod_revision = revision;
        change.time_ms = view.origin(revision).time_ms;
        change
    });
    RangeHistoryResponse {
        changes: changes.collect(),
        next_revision: revisions.next().unwrap_or(0),
    }
}

/// Reads a page of changes. It ends before a revision that is too large, so that only the request for that one fails.
fn page<E: Engine>(
    view: &View<E>,
    range: &KeyRange,
    from: i64,
    reserve: Reserve<'_>,
) -> Result<RangeHistoryResponse, Error> {
    let (mut changes, mut bytes) = (Vec::new(), 0);
    // The current revision, and the number of changes and bytes before it.
    let mut current = (from, 0, 0);
    let mut reserve = with_encoding(reserve);
    let next = view.visit_events(range, from, HISTORY_BYTES, PrevKv::With.into(), &mut |event| {
        if event.revision != current.0 {
            current = (event.revision, changes.len(), bytes);
        }
        bytes += event.bytes();
        changes.push(change(view, &event));
        reserve(bytes)
    });
    let next = match next {
        Err(Error::ResourceExhausted(_)) if current.0 > from => {
            changes.truncate(current.1);
            changes.shrink_to_fit();
            reserve(current.2).map(|()| current.0)?
        }
        next => next?.map_err(|_| Error::Compacted)?,
    };
    let next_revision = if next <= view.revision() { next } else { 0 };
    Ok(RangeHistoryResponse { changes, next_revision })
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
