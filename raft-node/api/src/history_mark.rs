//! Lets a client notice that a cluster with the same ID has another history, as after a wipe. See [`HISTORY_KEY`].
//!
//! A mark names a committed entry, as `TERM.INDEX.ID`. Every later state of the same cluster has that entry. The member
//! does the comparison, because members differ in how far back they know their terms.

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
    let Some(seen) = request.headers().get(HISTORY_KEY).map(parse) else {
        return respond(request);
    };
    let (member, response) = (Arc::clone(member), respond(request));
    Box::pin(async move {
        // A linearizable read has caught up once it has a response.
        let Ok(mut response) = response.await;
        if let Some((lineage, committed)) = member.history() {
            let value = next_mark(&lineage, committed, seen).map_or(HeaderValue::from_static(OTHER_HISTORY), format);
            response.headers_mut().insert(HISTORY_KEY, value);
        }
        Ok(response)
    })
}

/// Returns the mark of the entry `committed`, unless the log certainly lacks the entry that the client has `seen`.
fn next_mark(lineage: &Lineage, committed: u64, seen: Option<TermStart>) -> Option<TermStart> {
    let is_lacking = |seen: TermStart| lineage.term_covering(seen.index).is_some_and(|own| !own.matches(&seen));
    if committed == 0 || seen.is_some_and(is_lacking) {
        return None;
    }
    Some(TermStart {
        index: committed,
        ..lineage.term_covering(committed)?
    })
}

fn parse(mark: &HeaderValue) -> Option<TermStart> {
    let mut numbers = mark.to_str().ok()?.split('.').map(str::parse);
    let mut next = || numbers.next()?.ok();
    Some(TermStart {
        term: next()?,
        index: next()?,
        id: next()?,
    })
}

fn format(TermStart { term, index, id }: TermStart) -> HeaderValue {
    HeaderValue::try_from(format!("{term}.{index}.{id}")).expect("digits and dots are valid in a header")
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
            ("first request", "none", Some("5.35.8")),
            ("malformed", "3.x", Some("5.35.8")),
            ("earlier term", "3.29.7", Some("5.35.8")),
            ("ahead in the same term", "5.99.8", Some("5.35.8")),
            ("older than the known terms", "2.19.6", Some("5.35.8")),
            ("founded again", "3.25.9", None),
            ("rolled back", "3.30.7", None),
            ("later term", "6.40.9", None),
        ] {
            let mark = next_mark(&lineage, 35, parse(&HeaderValue::from_static(seen)));
            assert_eq!(mark.map(format), wanted.map(HeaderValue::from_static), "{case}");
        }
    }
}
