//! Brings back a namespace that is gone or terminating, in rounds, until its controllers leave it alone.
//!
//! The namespace controller reads the Namespace only at the start of a pass, so it goes on deleting after that has been
//! restored. Other controllers create objects anew before their originals are back. A plan with fixed guards would lose
//! both races, so each round compares the namespace with its past again.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque},
    time::{Duration, Instant},
};

use bytes::Bytes;
use dipper_client::{Client, mvccpb::KeyValue};
use kubernetes::{Object, text_at};

use super::{Inventory, Namespace};
use crate::{
    args::global::Global,
    commands::undo::{
        apply::Writer,
        cursor::{Bounds, Keys, State},
        diff::is_election,
        order::{self, Node},
        plan::{Plan, Progress},
        report::{Action, Refusal, Report},
        step::{Step, take_batch},
    },
    failure::{Exit, Failure},
};

/// Time for which no round may find anything to do. A pass of the namespace controller takes about 2 requests for each
/// resource, and writes nothing for the empty ones.
const QUIET_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of writes of one key. One pass deletes an object once, and the garbage collector once for each level of
/// its owners.
const WRITES_MAX: u8 = 6;
/// Maximum number of consecutive rounds in which every write loses a race.
const FRUITLESS_ROUNDS_MAX: u32 = 100;
/// Minimum time between two notes on the progress.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the rounds for `plan`, and returns their result.
pub async fn run(
    plan: &mut Plan,
    namespace: &Namespace,
    client: &Client,
    global: &Global,
    report: &mut Report,
) -> Result<Progress, Failure> {
    let is_resumed = plan.progress.restored > 0;
    let mut rounds = Rounds::new(namespace, plan.scope.start_revision, plan.all_steps()?, is_resumed);
    let parts = rounds.parts();
    let (mut fruitless, mut quiet_since, mut noted_at) = (0, Instant::now(), None::<Instant>);
    loop {
        let began = Instant::now();
        let steps = rounds.next_steps(&read(client, &parts).await?);
        if rounds.abandoned.contains_key(&namespace.key()) || fruitless == FRUITLESS_ROUNDS_MAX {
            let text = format!(
                "namespace {} could not be restored: another client keeps changing it, or you may not write it",
                namespace.name
            );
            return Err(Failure::new(Exit::Error, text));
        }
        if steps.is_empty() && began.duration_since(quiet_since) >= QUIET_TIME {
            break;
        }
        if !steps.is_empty() {
            let has_written = write(&mut rounds, steps, Writer::new(client, global)).await?;
            fruitless = if has_written { 0 } else { fruitless + 1 };
            quiet_since = Instant::now();
            if rounds.planned.is_empty() {
                plan.finish_first_round()?;
            }
            if noted_at.is_none_or(|time| time.elapsed() >= NOTE_INTERVAL) {
                let written = rounds.writes.values().filter(|writes| **writes > 0).count();
                report.note(&format!(
                    "Wrote {written} keys. Repeating until nothing has changed for {QUIET_TIME:?}"
                ));
                noted_at = Some(Instant::now());
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // The controller may have deleted a claim, and so its volume, since the plan.
    let mut inventory = Inventory::new(namespace);
    for step in rounds
        .wanted
        .values()
        .filter(|step| rounds.writes.contains_key(&step.key))
    {
        inventory.add(Action::Create, step);
    }
    inventory.print_volumes(client, report).await?;
    rounds.finish(report)
}

async fn read(client: &Client, parts: &BTreeSet<Bounds>) -> Result<BTreeMap<Bytes, KeyValue>, Failure> {
    let mut present = BTreeMap::new();
    for bounds in parts {
        let mut keys = Keys::new(client, State::Present, bounds)?;
        while let Some(pair) = keys.next().await? {
            present.insert(pair.key.clone(), pair);
        }
    }
    Ok(present)
}

/// Sends the steps of one round. It ends early if the Namespace is not restored. Returns whether any was written.
async fn write(rounds: &mut Rounds<'_>, mut steps: VecDeque<Step>, mut writer: Writer<'_>) -> Result<bool, Failure> {
    let own_key = rounds.namespace.key();
    let mut has_written = false;
    while !steps.is_empty() {
        let batch = take_batch(&mut steps);
        let refused = writer.write(&batch).await?;
        let refused: HashMap<&Bytes, Refusal> = refused.iter().map(|(step, why)| (&step.key, *why)).collect();
        has_written |= refused.len() < batch.len();
        for step in &batch {
            rounds.record(step, refused.get(&step.key).copied());
        }
        if refused.contains_key(&own_key) {
            break;
        }
    }
    Ok(has_written)
}

/// Decides the writes of each round, without I/O.
struct Rounds<'a> {
    namespace: &'a Namespace,
    start_revision: i64,
    /// The past objects, and the newer ones that the plan deletes.
    wanted: BTreeMap<Bytes, Step>,
    /// The keys whose planned write has not been made yet.
    planned: HashSet<Bytes>,
    /// The number of writes of each key that has needed one.
    writes: HashMap<Bytes, u8>,
    /// The keys that get no further write, and the reason.
    abandoned: BTreeMap<Bytes, Refusal>,
    /// The UIDs of the replacements that the current round overwrites, by their keys.
    replacements: HashMap<Bytes, String>,
    /// The UIDs of those that are overwritten. The garbage collector sees no deletion, and so leaves their dependents.
    overwritten: HashSet<String>,
}

impl<'a> Rounds<'a> {
    fn new(namespace: &'a Namespace, start_revision: i64, steps: Vec<Step>, is_resumed: bool) -> Self {
        let keys = steps.iter().filter(|step| !step.is_spare).map(|step| step.key.clone());
        let writes: HashMap<Bytes, u8> = keys.map(|key| (key, 0)).collect();
        Self {
            namespace,
            start_revision,
            planned: writes.keys().filter(|_| !is_resumed).cloned().collect(),
            writes,
            wanted: steps.into_iter().map(|step| (step.key.clone(), step)).collect(),
            abandoned: BTreeMap::new(),
            replacements: HashMap::new(),
            overwritten: HashSet::new(),
        }
    }

    /// Returns the ranges that a round reads.
    fn parts(&self) -> BTreeSet<Bounds> {
        let directories = self.wanted.keys().filter_map(|key| self.namespace.directory_of(key));
        directories
            .map(|directory| self.namespace.bounds_in(directory))
            .collect()
    }

    /// Returns the steps that the `present` keys need, by wave.
    fn next_steps(&mut self, present: &BTreeMap<Bytes, KeyValue>) -> VecDeque<Step> {
        let mut steps = Vec::new();
        self.replacements.clear();
        for (key, wanted) in &self.wanted {
            let current = present.get(key);
            if self.abandoned.contains_key(key) || !self.needs_write(wanted, current) {
                self.planned.remove(key);
            } else if self.writes.get(key).is_some_and(|writes| *writes >= WRITES_MAX) {
                // Its controller wants fewer such objects, and has kept one that it created meanwhile.
                let is_owned = wanted.object().is_some_and(|object| !object.owners.is_empty());
                let refusal = if is_owned {
                    Refusal::Replaced
                } else {
                    Refusal::DeletedAgain
                };
                self.abandoned.insert(key.clone(), refusal);
            } else {
                let guard = current.map_or(0, |kv| kv.mod_revision);
                steps.push(Step {
                    guard,
                    ..wanted.clone()
                });
                self.replacements
                    .extend(other_uid(wanted, current).map(|uid| (key.clone(), uid)));
            }
        }
        steps.extend(present.values().filter(|pair| self.is_orphan(pair)).map(deletion));
        let waves = order::waves(&steps.iter().map(Node::of).collect::<Vec<_>>());
        let mut stand_ins = self.stand_ins(present);
        let mut ordered = Vec::new();
        for (step, wave) in steps.into_iter().zip(waves) {
            let role = step.object().filter(|_| step.guard == 0).and_then(role_of);
            let stand_in = role.and_then(|role| stand_ins.get_mut(&role)?.pop());
            ordered.extend(
                stand_in
                    .map(deletion)
                    .into_iter()
                    .chain([step])
                    .map(|step| Step { wave, ..step }),
            );
        }
        ordered.sort_by_key(|step| step.wave);
        ordered.into()
    }

    /// Returns the objects that controllers have created under new names in place of missing ones. Each gives way when its
    /// original returns, because the controller would otherwise delete either of the two.
    fn stand_ins<'p>(&self, present: &'p BTreeMap<Bytes, KeyValue>) -> HashMap<Role, Vec<&'p KeyValue>> {
        let mut stand_ins: HashMap<Role, Vec<_>> = HashMap::new();
        for pair in present.values() {
            if pair.create_revision > self.start_revision
                && !self.wanted.contains_key(&pair.key)
                && let Some(role) = Object::read(&pair.value)
                    .filter(|new| !new.is_terminating)
                    .and_then(role_of)
            {
                stand_ins.entry(role).or_default().push(pair);
            }
        }
        stand_ins
    }

    fn needs_write(&self, wanted: &Step, current: Option<&KeyValue>) -> bool {
        let Some(current) = current else {
            return wanted.value.is_some();
        };
        let is_new = current.create_revision > self.start_revision;
        let is_planned = self.planned.contains(&wanted.key);
        let Some(value) = &wanted.value else {
            return is_planned && !is_new;
        };
        if *value == current.value || is_election(current) {
            return false;
        }
        // At the end of its pass, the namespace controller removes its finalizer even from a restored Namespace.
        let finalizer = |value: &Bytes| text_at(value, &["spec", "finalizers", "0"]);
        is_planned
            || self.namespace.is_deleting(value, current)
            || (is_new && other_uid(wanted, Some(current)).is_some())
            || (wanted.key == self.namespace.key() && finalizer(value) != finalizer(&current.value))
    }

    /// Returns whether `pair` is a new object that belongs only to overwritten replacements.
    fn is_orphan(&self, pair: &KeyValue) -> bool {
        if self.overwritten.is_empty() || self.wanted.contains_key(&pair.key) || self.abandoned.contains_key(&pair.key)
        {
            return false;
        }
        let owners = Object::read(&pair.value).map_or_default(|object| object.owners);
        !owners.is_empty() && owners.iter().all(|owner| self.overwritten.contains(&owner.uid))
    }

    /// Records the outcome of `step`.
    fn record(&mut self, step: &Step, refusal: Option<Refusal>) {
        if self.wanted.contains_key(&step.key) {
            *self.writes.entry(step.key.clone()).or_default() += u8::from(refusal.is_none());
        }
        match refusal {
            None => {
                self.planned.remove(&step.key);
                self.overwritten.extend(self.replacements.remove(&step.key));
            }
            // The next round tries again, also if the key's new value is opaque.
            Some(Refusal::Changed | Refusal::Replaced) if step.guard == 0 => {
                self.planned.insert(step.key.clone());
            }
            Some(Refusal::Changed | Refusal::Replaced | Refusal::OwnerMissing) => {}
            Some(refusal) => {
                self.abandoned.insert(step.key.clone(), refusal);
            }
        }
    }

    /// Prints the keys that did not return, and returns the totals.
    fn finish(&self, report: &mut Report) -> Result<Progress, Failure> {
        let mut progress = Progress {
            steps: self.writes.len() as u64,
            ..Progress::default()
        };
        for (key, refusal) in &self.abandoned {
            match self.wanted.get(key) {
                // Events expire all the time.
                Some(_) if *refusal == Refusal::LeaseExpired => progress.steps -= 1,
                Some(step) => {
                    report.refused(step, *refusal)?;
                    progress.refused += u64::from(*refusal != Refusal::Replaced);
                }
                None => {}
            }
        }
        progress.restored = progress.steps - progress.refused;
        Ok(progress)
    }
}

/// The kind of an object, and its owner's UID.
type Role = (String, String);

/// Returns the role of an object that its controller treats as interchangeable with its siblings. A Job is not.
fn role_of(object: Object) -> Option<Role> {
    let owner = object.owners.into_iter().next()?;
    ["Pod", "EndpointSlice"]
        .contains(&object.kind.as_str())
        .then_some((object.kind, owner.uid))
}

fn deletion(pair: &KeyValue) -> Step {
    Step {
        key: pair.key.clone(),
        guard: pair.mod_revision,
        ..Step::default()
    }
}

/// Returns the UID of `current` if that is another object than the one that `wanted` puts.
fn other_uid(wanted: &Step, current: Option<&KeyValue>) -> Option<String> {
    let uid = Object::read(&current?.value)?.uid;
    (uid != wanted.object()?.uid).then_some(uid)
}
