//! Sends the steps of an undo, each in a transaction of its own.
//!
//! Kubernetes resumes a watch after the revision of the last object that it has received, so no two keys may share a
//! revision. Sending a step twice is safe: the first write makes the guard fail, and the key is then found in its
//! planned state.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use bytes::Bytes;
use dipper_client::{
    Client, Code, Compare, Error, ServerError,
    etcdserverpb::{TxnRequest, request_op::Request},
    history::RangeHistoryRequest,
    mvccpb::{KeyValue, event::EventType},
};
use futures_util::future::join_all;
use kubernetes::Object;

use super::{
    outage::with_retries,
    plan::{Plan, Scope},
    report::{Refusal, Report},
    step::Step,
};
use crate::{args::global::Global, failure::Failure, support::past};

/// Time for the controllers' caches to see a wave of objects. The garbage collector remembers which owners were deleted,
/// so it collects an owner that it first learns of from a dependent.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Sends the unfinished steps of `plan`, recording its progress after each batch.
pub async fn run(plan: &mut Plan, client: &Client, global: &Global, report: &mut Report) -> Result<(), Failure> {
    let mut writer = Writer::new(client, global);
    writer.deletions = Some(Deletions::new(&plan.scope));
    loop {
        report.writing(plan.progress);
        let steps = plan.next_batch()?;
        if steps.is_empty() {
            return Ok(());
        }
        let refused = writer.write(&steps).await?;
        for (step, refusal) in &refused {
            report.refused(step, *refusal)?;
        }
        let failures = refused.iter().filter(|(_, refusal)| *refusal != Refusal::Replaced);
        plan.advance(&steps, failures.count())?;
    }
}

/// Writes batches of steps in the order of their waves.
pub struct Writer<'a> {
    client: &'a Client,
    global: &'a Global,
    /// `None` if keys return although other clients have deleted them meanwhile.
    deletions: Option<Deletions>,
    /// The wave of the last batch.
    wave: Option<u32>,
    /// The UIDs of the objects that did not return, with the refusal for their dependents.
    absent: HashMap<String, Refusal>,
}

impl<'a> Writer<'a> {
    pub fn new(client: &'a Client, global: &'a Global) -> Self {
        Self {
            client,
            global,
            deletions: None,
            wave: None,
            absent: HashMap::new(),
        }
    }

    /// Sends `steps`, which belong to one wave, concurrently. Returns those that were not written, in key order.
    pub async fn write<'s>(&mut self, steps: &'s [Step]) -> Result<Vec<(&'s Step, Refusal)>, Error> {
        let is_next_wave = self
            .wave
            .replace(steps[0].wave)
            .is_some_and(|wave| wave != steps[0].wave);
        if is_next_wave && steps.iter().any(|step| step.object().is_some()) {
            tokio::time::sleep(SETTLE_TIME).await;
        }
        let (mut pending, mut refused) = (Vec::new(), Vec::new());
        for step in steps {
            match self.refusal_for_owners(step) {
                Some(refusal) => refused.push((step, refusal)),
                None => pending.push(step),
            }
        }
        let client = self.client;
        with_retries(client, async |client| {
            self.attempt(client, &mut pending, &mut refused).await
        })
        .await?;
        if refused.iter().any(|(_, refusal)| *refusal == Refusal::PermissionDenied) {
            // A user who has lost access to the range gets an error and a plan to resume.
            with_retries(client, async |client| self.refresh(client, &steps[0]).await).await?;
        }
        for (step, refusal) in &refused {
            if let Some(object) = step.object().filter(|_| step.guard == 0) {
                let inherited = match refusal {
                    Refusal::Replaced => Refusal::Replaced,
                    _ => Refusal::OwnerMissing,
                };
                self.absent.insert(object.uid, inherited);
            }
        }
        refused.sort_by_key(|(step, _)| &step.key);
        Ok(refused)
    }

    /// Returns a refusal if `step` creates an object none of whose owners has returned.
    fn refusal_for_owners(&self, step: &Step) -> Option<Refusal> {
        if self.absent.is_empty() || step.guard != 0 {
            return None;
        }
        let owners = step.object()?.owners;
        let refusals: Option<Vec<_>> = owners.iter().map(|owner| self.absent.get(&owner.uid)).collect();
        refusals?.first().map(|refusal| **refusal)
    }

    /// Sends all `pending` steps. Those that end with an error stay pending, and the first error is returned.
    async fn attempt<'s>(
        &mut self,
        client: &Client,
        pending: &mut Vec<&'s Step>,
        refused: &mut Vec<(&'s Step, Refusal)>,
    ) -> Result<(), Error> {
        let Some(first) = pending.first() else { return Ok(()) };
        // This runs before every attempt, because a key may be deleted after a write whose response was lost.
        self.refresh(client, first).await?;
        let results = join_all(pending.iter().map(|step| self.send(client, step))).await;
        let mut first_error = None;
        for (step, result) in std::mem::take(pending).into_iter().zip(results) {
            match result {
                Ok((revision, refusal)) => {
                    if let Some(deletions) = &mut self.deletions {
                        deletions.latest_revision = deletions.latest_revision.max(revision);
                    }
                    refused.extend(refusal.map(|refusal| (step, refusal)));
                }
                Err(error) if let Some(refusal) = refusal_of(&error) => refused.push((step, refusal)),
                Err(error) => {
                    pending.push(step);
                    first_error.get_or_insert(error);
                }
            }
        }
        first_error.map_or(Ok(()), Err)
    }

    async fn refresh(&mut self, client: &Client, next: &Step) -> Result<(), Error> {
        match &mut self.deletions {
            Some(deletions) => deletions.refresh(client, next).await,
            None => Ok(()),
        }
    }

    /// Sends one step. Returns the cluster's revision, if it is known, and the reason why the step was not written.
    async fn send(&self, client: &Client, step: &Step) -> Result<(i64, Option<Refusal>), Error> {
        let request = transaction(client, step);
        if self.global.check_request(&request).is_err() {
            return Ok((0, Some(Refusal::TooLarge)));
        }
        let is_deleted = |deletions: &Deletions| deletions.keys.contains(&step.key[..]);
        let mut revision = 0;
        if step.guard != 0 || !self.deletions.as_ref().is_some_and(is_deleted) {
            let response = client.txn_with(request).await?;
            revision = response.header.map_or(0, |header| header.revision);
            if response.succeeded {
                return Ok((revision, None));
            }
        }
        let found = client.get(step.key.clone()).await?.kvs.pop();
        Ok((revision, refusal_after_guard(step, found.as_ref())))
    }
}

fn transaction(client: &Client, step: &Step) -> TxnRequest {
    let guard = Compare::mod_revision(step.key.clone()).equal(step.guard);
    let write = match &step.value {
        Some(value) => {
            let put = client.put(step.key.clone(), value.clone()).lease(step.lease);
            Request::RequestPut(put.into_request())
        }
        None => Request::RequestDeleteRange(client.delete(step.key.clone()).into_request()),
    };
    client.txn().when(guard).then(write).into_request()
}

/// Classifies a step whose guard has failed, given its key's present state.
fn refusal_after_guard(step: &Step, found: Option<&KeyValue>) -> Option<Refusal> {
    if found.map(|kv| (&kv.value, kv.lease)) == step.value.as_ref().map(|value| (value, step.lease)) {
        return None;
    }
    match (step.object(), found.and_then(|kv| Object::read(&kv.value))) {
        // An earlier attempt has created it, and a controller has updated it since.
        (Some(old), Some(new)) if step.guard == 0 && old.uid == new.uid => None,
        (Some(old), Some(new)) if step.guard == 0 && old.owners.iter().any(|owner| new.owners.contains(owner)) => {
            Some(Refusal::Replaced)
        }
        _ => Some(Refusal::Changed),
    }
}

/// Classifies the errors that concern one key only.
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

/// The keys that were deleted after the undo started.
///
/// A missing key has `mod_revision` 0 whatever its history, so a guard alone would recreate a key that was written and
/// deleted again meanwhile. Deletions that are already compacted, and those on etcd, are not found.
struct Deletions {
    keys: HashSet<Vec<u8>>,
    scope: Scope,
    /// The last revision that has been searched, or `None` if the server has no history API.
    searched_revision: Option<i64>,
    /// The latest revision that the cluster is known to have reached.
    latest_revision: i64,
}

impl Deletions {
    fn new(scope: &Scope) -> Self {
        Self {
            keys: HashSet::new(),
            scope: scope.clone(),
            searched_revision: Some(scope.start_revision),
            latest_revision: scope.start_revision,
        }
    }

    /// Adds the new deletions among the keys of `next` and of all later steps.
    async fn refresh(&mut self, client: &Client, next: &Step) -> Result<(), Error> {
        let Some(searched) = self.searched_revision else {
            return Ok(());
        };
        // A wave is in key order, so in the last one this leaves out the undo's own writes.
        let first: &Bytes = if next.wave == self.scope.last_wave {
            &next.key
        } else {
            &self.scope.key
        };
        let mut request = RangeHistoryRequest {
            key: first.clone(),
            range_end: self.scope.range_end.clone(),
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
