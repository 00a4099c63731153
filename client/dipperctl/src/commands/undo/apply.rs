//! Executes a plan in transactions.
//!
//! Each step is a nested transaction with its own guard, so one changed key does not hold back the others. Sending a
//! step twice is safe: the first write makes the guard fail, and the key is then found in its planned state.
//!
//! Servers do not publish their limits on operations and bytes per request. A rejected transaction changes nothing, so
//! it is split in half and later ones are kept smaller.

use std::collections::HashSet;

use bytes::Bytes;
use dipper_client::{
    Client, Code, Compare, Error, ServerError,
    etcdserverpb::{ResponseOp, TxnRequest, request_op::Request, response_op::Response},
    history::RangeHistoryRequest,
    mvccpb::event::EventType,
};
use futures_util::future::try_join_all;
use prost::Message;

use super::{
    outage::with_retries,
    plan::{Plan, Scope, Step},
    report::{Refusal, Report},
};
use crate::{args::global::Global, failure::Failure, support::past};

/// Steps per transaction. The default `--max-txn-ops` is 128, and the nested transactions count as one more.
const BATCH_STEPS_MAX: usize = 127;
/// Size at which a batch is closed. The default `--max-request-bytes` is 1.5 MiB.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// How many keys with a failed guard are read at once. After a lost response, that is every key of the batch.
const CONCURRENT_READS: usize = 16;

/// Sends the unfinished steps of `plan`, recording its progress after each transaction.
pub async fn run(plan: &mut Plan, client: &Client, global: &Global, report: &Report) -> Result<(), Failure> {
    let mut writer = Writer {
        client,
        global,
        deletions: Deletions::new(&plan.scope),
    };
    let (mut steps_max, mut bytes_max) = (BATCH_STEPS_MAX, BATCH_BYTES_MAX);
    loop {
        report.writing(plan.progress);
        let steps = plan.next_steps(steps_max, bytes_max)?;
        if steps.is_empty() {
            return Ok(());
        }
        // The top of the stack is the first part in key order.
        let mut parts = vec![&steps[..]];
        while let Some(part) = parts.pop() {
            let refused = match writer.write(part).await {
                Ok(refused) => refused,
                Err(error) => {
                    let refusal = refusal_of(&error).ok_or(error)?;
                    if let [step] = part {
                        if refusal == Refusal::PermissionDenied {
                            // A user who has lost access to the range gets an error and a plan to resume.
                            let refresh = async |client: &Client| writer.deletions.refresh(client, &step.key).await;
                            with_retries(client, refresh).await?;
                        }
                        vec![(step, refusal)]
                    } else {
                        let (first, second) = part.split_at(part.len() / 2);
                        if refusal == Refusal::TooManyOperations {
                            steps_max = steps_max.min(first.len());
                        } else if refusal == Refusal::TooLarge {
                            bytes_max = bytes_max.min(part.iter().map(Message::encoded_len).sum::<usize>() / 2);
                        }
                        parts.extend([second, first]);
                        continue;
                    }
                }
            };
            for (step, refusal) in &refused {
                report.refused(step, *refusal)?;
            }
            plan.advance(part, refused.len())?;
        }
    }
}

/// Classifies the errors that a smaller transaction may avoid.
fn refusal_of(error: &Error) -> Option<Refusal> {
    let Error::Server { code, text, row } = error else {
        return None;
    };
    match row {
        Some(ServerError::TooManyOps) => Some(Refusal::TooManyOperations),
        Some(ServerError::RequestTooLarge) => Some(Refusal::TooLarge),
        Some(ServerError::LeaseNotFound) => Some(Refusal::LeaseExpired),
        Some(ServerError::PermissionDenied) => Some(Refusal::PermissionDenied),
        // gRPC's own limit on the size of a message.
        _ => (*code == Code::ResourceExhausted && text.contains("larger than max")).then_some(Refusal::TooLarge),
    }
}

struct Writer<'a> {
    client: &'a Client,
    global: &'a Global,
    deletions: Deletions,
}

impl Writer<'_> {
    /// Sends `steps` in one transaction. Returns those whose keys another client has changed.
    async fn write<'s>(&mut self, steps: &'s [Step]) -> Result<Vec<(&'s Step, Refusal)>, Error> {
        let attempt = async |client: &Client| {
            // This runs before every attempt, because a key may be deleted after a write whose response was lost.
            self.deletions.refresh(client, &steps[0].key).await?;
            let is_deleted = |step: &&Step| step.guard == 0 && self.deletions.keys.contains(&step.key[..]);
            let (mut failed, sent): (Vec<_>, Vec<_>) = steps.iter().partition(is_deleted);
            let request = transaction(client, &sent);
            if let Err(failure) = self.global.check_request(&request) {
                return Err(Error::Server {
                    code: Code::ResourceExhausted,
                    text: failure.message,
                    row: None,
                });
            }
            let response = client.txn_with(request).await?;
            self.deletions.latest_revision = response.header.map_or(0, |header| header.revision);
            let is_applied = |index: usize| match sent.len() {
                1 => response.succeeded,
                _ => response.responses.get(index).is_some_and(has_succeeded),
            };
            failed.extend(
                (0..sent.len())
                    .filter(|index| !is_applied(*index))
                    .map(|index| sent[index]),
            );
            Ok(failed)
        };
        let failed = with_retries(self.client, attempt).await?;
        let mut changed = Vec::new();
        for steps in failed.chunks(CONCURRENT_READS) {
            let read = async |client: &Client| {
                try_join_all(steps.iter().map(|step| client.get(step.key.clone()).into_future())).await
            };
            for (step, found) in steps.iter().zip(with_retries(self.client, read).await?) {
                let found = found.kvs.first().map(|kv| (&kv.value, kv.lease));
                if found != step.value.as_ref().map(|value| (value, step.lease)) {
                    changed.push((*step, Refusal::Changed));
                }
            }
        }
        Ok(changed)
    }
}

fn transaction(client: &Client, steps: &[&Step]) -> TxnRequest {
    let guarded = |step: &Step| {
        let guard = Compare::mod_revision(step.key.clone()).equal(step.guard);
        let write = match &step.value {
            Some(value) => {
                let put = client.put(step.key.clone(), value.clone()).lease(step.lease);
                Request::RequestPut(put.into_request())
            }
            None => Request::RequestDeleteRange(client.delete(step.key.clone()).into_request()),
        };
        client.txn().when(guard).then(write).into_request()
    };
    if let [step] = steps {
        // A single step is sent without nesting, which would count against the limits on operations and bytes.
        return guarded(step);
    }
    let nested = steps.iter().map(|step| Request::RequestTxn(guarded(step)));
    nested.fold(client.txn(), dipper_client::Txn::then).into_request()
}

fn has_succeeded(op: &ResponseOp) -> bool {
    matches!(&op.response, Some(Response::ResponseTxn(nested)) if nested.succeeded)
}

/// The keys that other clients deleted after the undo started.
///
/// A missing key has `mod_revision` 0 whatever its history, so a guard alone would recreate a key that was written and
/// deleted again meanwhile. Deletions that are already compacted, and those on etcd, are not found.
struct Deletions {
    keys: HashSet<Vec<u8>>,
    range_end: Bytes,
    /// The last revision that has been searched, or `None` if the server has no history API.
    searched_revision: Option<i64>,
    /// The latest revision that the cluster is known to have reached.
    latest_revision: i64,
}

impl Deletions {
    fn new(scope: &Scope) -> Self {
        Self {
            keys: HashSet::new(),
            range_end: scope.range_end.clone(),
            searched_revision: Some(scope.start_revision),
            latest_revision: scope.start_revision,
        }
    }

    /// Adds the new deletions of keys from `key` on. Earlier keys are finished, and include the undo's own deletions.
    async fn refresh(&mut self, client: &Client, key: &Bytes) -> Result<(), Error> {
        let Some(searched) = self.searched_revision else {
            return Ok(());
        };
        let mut request = RangeHistoryRequest {
            key: key.clone(),
            range_end: self.range_end.clone(),
            from_revision: searched + 1,
        };
        loop {
            let page = match client.range_history(&request).await {
                Err(error) if past::is_unsupported(&error) => {
                    self.searched_revision = None;
                    return Ok(());
                }
                Err(error) if error.row() == Some(&ServerError::Compacted) && request.from_revision != 0 => {
                    request.from_revision = 0;
                    continue;
                }
                result => result?,
            };
            let events = page.changes.into_iter().filter_map(|change| change.event);
            let deletes = events.filter(|event| event.r#type() == EventType::Delete);
            let deleted = deletes.filter_map(|event| event.kv);
            self.keys.extend(deleted.map(|kv| kv.key.to_vec()));
            if page.next_revision == 0 {
                self.searched_revision = Some(searched.max(self.latest_revision));
                return Ok(());
            }
            request.from_revision = page.next_revision;
        }
    }
}
