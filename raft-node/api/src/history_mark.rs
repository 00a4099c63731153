//! Lets a client notice that a cluster with the same ID has another history, as after a wipe or a restore. See [`HISTORY_KEY`].
//!
//! A mark names a committed entry, as `TERM.INDEX.ID`. Every later state of the same cluster has that entry. The member
//! does the comparison, because members differ in how far back they know their terms. A restore keeps the log, so a fourth
//! number is the revision of the latest one, or 0. Release 0.7 omits it.

use std::sync::Arc;

use proto::{
    HISTORY_KEY, OTHER_HISTORY,
    node::{Lineage, TermStart},
};
use tonic::codegen::http::{HeaderValue, Request};

use crate::{dispatch::ResponseFuture, member::Member};

/// Returns the response of `respond`, with the header if `request` asks for it.
pub(crate) fn attach<M: Member, B>(
    member: &Arc<M>,
    request: Request<B>,
    respond: impl FnOnce(Request<B>) -> ResponseFuture,
) -> ResponseFuture {
    let Some(seen) = request.headers().get(HISTORY_KEY).cloned() else {
        return respond(request);
    };
    let (member, response) = (Arc::clone(member), respond(request));
    Box::pin(async move {
        // A linearizable read has caught up once it has a response.
        let Ok(mut response) = response.await;
        if let Some((lineage, committed)) = member.history() {
            let view = member.view();
            let restored = view.membership().finished_restores().next_back();
            let mark = respond_to(
                &seen,
                &lineage,
                committed,
                restored.map_or(0, |record| record.revision as u64),
            );
            response.headers_mut().insert(HISTORY_KEY, mark);
        }
        Ok(response)
    })
}

/// Returns the mark of the entry `committed`, unless the history certainly differs from the one that the client has `seen`.
fn respond_to(seen: &HeaderValue, lineage: &Lineage, committed: u64, restored_at: u64) -> HeaderValue {
    let numbers = seen.to_str().unwrap_or_default().split('.');
    let numbers: Vec<u64> = numbers.map_while(|number| number.parse().ok()).take(4).collect();
    let is_other = match numbers[..] {
        [_, _, _, seen_restore] if seen_restore != restored_at => true,
        [term, index, id, ..] => {
            let own = lineage.term_covering(index);
            own.is_some_and(|own| !own.matches(&TermStart { term, index, id }))
        }
        _ => false,
    };
    match lineage.term_covering(committed).filter(|_| committed > 0 && !is_other) {
        Some(TermStart { term, id, .. }) => HeaderValue::try_from(format!("{term}.{committed}.{id}.{restored_at}"))
            .expect("digits and dots are valid in a header"),
        None => HeaderValue::from_static(OTHER_HISTORY),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_is_refused_only_if_the_log_certainly_lacks_it() {
        // The terms before the third are unknown, as after an upgrade from 0.6.0.
        let lineage = Lineage {
            terms: [(3, 20, 7), (5, 30, 8)]
                .map(|(term, index, id)| TermStart { term, index, id })
                .into(),
            ..Lineage::default()
        };
        for (case, seen, wanted) in [
            ("first request", "none", "5.35.8.40"),
            ("malformed", "3.x", "5.35.8.40"),
            ("earlier term", "3.29.7", "5.35.8.40"),
            ("ahead in the same term", "5.99.8", "5.35.8.40"),
            ("older than the known terms", "2.19.6", "5.35.8.40"),
            ("same restore", "3.29.7.40", "5.35.8.40"),
            ("restored since", "3.29.7.0", OTHER_HISTORY),
            ("founded again", "3.25.9", OTHER_HISTORY),
            ("rolled back", "3.30.7", OTHER_HISTORY),
            ("later term", "6.40.9", OTHER_HISTORY),
        ] {
            let mark = respond_to(&HeaderValue::from_static(seen), &lineage, 35, 40);
            assert_eq!(mark, wanted, "{case}");
        }
    }
}
