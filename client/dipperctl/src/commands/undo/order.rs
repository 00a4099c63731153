//! Divides the writes of an undo into waves, so that Kubernetes' controllers can keep running.
//!
//! The writes of one wave are concurrent, and a wave starts when all earlier ones are acknowledged:
//!
//! 1. A Namespace that still exists, because its controller deletes everything in it while it terminates.
//! 2. Plain keys, deletions, and objects without an owner that start nothing, such as claims and ConfigMaps.
//! 3. Workloads and custom resources. Their controllers would create the former anew if those were missing.
//! 4. Dependents, each after its owners, because the garbage collector deletes an object whose owners are missing.
//! 5. Opaque objects, whose owners are unknown. Each follows the older ones of other resources in its namespace.
//! 6. A Namespace that is gone. Until then the API server rejects the replacements that controllers create.
//!
//! Whatever depends on an object of the last two groups follows it.

use std::collections::HashMap;

use bytes::Bytes;
use kubernetes::{Owner, Stored};

use super::step::Step;

const FIRST: u32 = 0;
const PASSIVE: u32 = 1;
const ACTIVE: u32 = 2;
/// The built-in kinds for which a controller or a node creates something.
const ACTIVE_KINDS: &str = "CronJob DaemonSet Deployment Job Pod ReplicaSet ReplicationController Service StatefulSet";

/// What the order needs to know of a step that writes a Kubernetes object.
pub struct Node {
    key: Bytes,
    /// The revision at which the object was first created.
    create_revision: i64,
    /// Empty for an opaque object.
    uid: String,
    owners: Vec<Owner>,
    group: Group,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Group {
    /// The object goes into this wave, unless an owner delays it.
    Wave(u32),
    Opaque,
    MissingNamespace,
}

impl Node {
    /// Returns `None` for a step that needs no order.
    pub fn of(step: &Step) -> Option<Box<Self>> {
        let stored = Stored::read(step.value.as_ref()?)?;
        let group = match &stored {
            _ if is_namespace(&step.key, &stored) && step.guard == 0 => Group::MissingNamespace,
            _ if is_namespace(&step.key, &stored) => Group::Wave(FIRST),
            Stored::Opaque => Group::Opaque,
            Stored::Readable(object) => {
                let is_active = object.is_custom() || ACTIVE_KINDS.split(' ').any(|kind| kind == object.kind);
                Group::Wave(if is_active { ACTIVE } else { PASSIVE })
            }
        };
        let (uid, owners) = match stored {
            Stored::Readable(object) => (object.uid, object.owners),
            Stored::Opaque => Default::default(),
        };
        Some(Box::new(Self {
            // A slice would keep a whole page of values in memory.
            key: Bytes::copy_from_slice(&step.key),
            create_revision: step.create_revision,
            uid,
            owners,
            group,
        }))
    }

    /// Returns the parts of the key: all before the namespace, the namespace, and the name.
    fn path(&self) -> (&[u8], &[u8], &[u8]) {
        let mut parts = self.key.rsplitn(3, |byte| *byte == b'/');
        let mut next = || parts.next().unwrap_or_default();
        let (name, namespace) = (next(), next());
        (next(), namespace, name)
    }
}

fn is_namespace(key: &[u8], stored: &Stored) -> bool {
    match stored {
        Stored::Readable(object) => object.kind == "Namespace" && !object.is_custom(),
        Stored::Opaque => key.rsplit(|byte| *byte == b'/').nth(1) == Some(b"namespaces"),
    }
}

/// Returns the wave of each step, given their nodes.
pub fn waves(nodes: &[Option<Box<Node>>]) -> Vec<u32> {
    let objects: Vec<(usize, &Node)> = (nodes.iter().enumerate())
        .filter_map(|(index, node)| Some((index, node.as_deref()?)))
        .collect();
    let edges = edges(&objects);
    let mut waves = vec![PASSIVE; nodes.len()];
    for (index, node) in &objects {
        if let Group::Wave(wave) = node.group {
            waves[*index] = wave;
        }
    }
    let next_wave = |waves: &[u32]| waves.iter().max().map_or(PASSIVE, |last| last + 1);
    follow_owners(&edges, &mut waves);
    place_opaque(&objects, next_wave(&waves), &mut waves);
    follow_owners(&edges, &mut waves);
    let last = next_wave(&waves);
    for (index, _) in objects.iter().filter(|(_, node)| node.group == Group::MissingNamespace) {
        waves[*index] = last;
    }
    follow_owners(&edges, &mut waves);
    waves
}

/// Returns the pairs of an owner and its dependent, with those of an owner's own owners first. A cycle is cut.
fn edges(objects: &[(usize, &Node)]) -> Vec<(usize, usize)> {
    let by_uid: HashMap<&str, usize> = (objects.iter().enumerate())
        .filter(|(_, (_, node))| !node.uid.is_empty())
        .map(|(position, (_, node))| (node.uid.as_str(), position))
        .collect();
    // An opaque owner is known only by its name, which objects of several resources may have.
    let mut by_name: HashMap<(&[u8], &[u8]), Vec<usize>> = HashMap::new();
    for (position, (_, node)) in objects.iter().enumerate().filter(|(_, (_, node))| node.uid.is_empty()) {
        let (_, namespace, name) = node.path();
        by_name.entry((namespace, name)).or_default().push(position);
    }
    let owners_of = |position: usize| -> Vec<usize> {
        let node = objects[position].1;
        let find = |owner: &Owner| match by_uid.get(owner.uid.as_str()) {
            Some(position) => vec![*position],
            None => (by_name.get(&(node.path().1, owner.name.as_bytes())).cloned()).unwrap_or_default(),
        };
        node.owners.iter().flat_map(find).collect()
    };
    // A depth-first search, in which `false` marks an object whose owners are still being visited.
    let mut is_done: Vec<Option<bool>> = vec![None; objects.len()];
    let mut edges = Vec::new();
    let mut stack: Vec<(usize, bool)> = (0..objects.len()).map(|position| (position, false)).collect();
    while let Some((position, has_visited_owners)) = stack.pop() {
        if has_visited_owners {
            let owners = owners_of(position)
                .into_iter()
                .filter(|owner| is_done[*owner] == Some(true));
            edges.extend(owners.map(|owner| (objects[owner].0, objects[position].0)));
            is_done[position] = Some(true);
        } else if is_done[position].is_none() {
            is_done[position] = Some(false);
            stack.push((position, true));
            stack.extend(owners_of(position).into_iter().map(|owner| (owner, false)));
        }
    }
    edges
}

fn follow_owners(edges: &[(usize, usize)], waves: &mut [u32]) {
    for (owner, dependent) in edges {
        waves[*dependent] = waves[*dependent].max(waves[*owner] + 1);
    }
}

/// Puts the opaque objects into waves from `first` on. An owner is older than its dependents, unless it adopted them.
fn place_opaque(objects: &[(usize, &Node)], first: u32, waves: &mut [u32]) {
    let mut opaque: Vec<_> = objects.iter().filter(|(_, node)| node.group == Group::Opaque).collect();
    opaque.sort_by_key(|(_, node)| node.create_revision);
    let mut latest: HashMap<&[u8], (&[u8], u32)> = HashMap::new();
    for (index, node) in opaque {
        let (resource, namespace, _) = node.path();
        let previous = latest.entry(namespace).or_insert((resource, first));
        if previous.0 != resource {
            *previous = (resource, previous.1 + 1);
        }
        waves[*index] = previous.1;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Orders steps that are written as `KEY KIND OWNER...`, oldest first. An object's name is its UID, the kind `?`
    /// is encrypted, and a key that ends with `!` still exists. Returns the names, with `<` between the waves.
    fn order(lines: &[&str]) -> String {
        let name = |key: &str| key.trim_end_matches('!').rsplit('/').next().unwrap().to_owned();
        let node = |(age, line): (usize, &&str)| {
            let words: Vec<&str> = line.split(' ').collect();
            let owners: Vec<_> = words[2..].iter().map(|uid| json!({"name": uid, "uid": uid})).collect();
            let metadata = json!({"uid": name(words[0]), "ownerReferences": owners});
            let value = match words[1] {
                "?" => "k8s:enc:aescbc:v1:key:".to_owned(),
                "text" => "text".to_owned(),
                "Widget" => json!({"apiVersion": "a.test/v1", "kind": "Widget", "metadata": metadata}).to_string(),
                kind => json!({"apiVersion": "v1", "kind": kind, "metadata": metadata}).to_string(),
            };
            Node::of(&Step {
                key: format!("/registry/{}", words[0].trim_end_matches('!')).into(),
                guard: words[0].ends_with('!').into(),
                value: Some(value.into()),
                create_revision: age as i64,
                ..Step::default()
            })
        };
        let waves = waves(&lines.iter().enumerate().map(node).collect::<Vec<_>>());
        let names = lines.iter().map(|line| name(line.split(' ').next().unwrap()));
        let mut steps: Vec<(u32, String)> = waves.into_iter().zip(names).collect();
        steps.sort();
        let join = |wave: &[(u32, String)]| wave.iter().map(|(_, name)| &name[..]).collect::<Vec<_>>().join(" ");
        let waves: Vec<String> = steps.chunk_by(|a, b| a.0 == b.0).map(join).collect();
        waves.join(" < ")
    }

    #[test]
    fn steps_follow_what_they_need() {
        let cases: [(&[&str], &str); 8] = [
            (&["a text", "b text"], "a b"),
            (
                &[
                    "pods/n/pod Pod set",
                    "replicasets/n/set ReplicaSet web",
                    "deployments/n/web Deployment",
                    "persistentvolumeclaims/n/disk PersistentVolumeClaim",
                    "a.test/widgets/n/widget Widget",
                    "namespaces/n Namespace",
                ],
                "disk < web widget < set < pod < n",
            ),
            (&["configmaps/n/map ConfigMap", "namespaces/n! Namespace"], "n < map"),
            (&["namespaces/n Namespace", "roles/n/role Role n"], "n < role"),
            (&["roles/n/a Role b", "roles/n/b Role a", "roles/n/c Role c"], "a c < b"),
            (
                &[
                    "secrets/n/secret ?",
                    "roles/n/role Role secret",
                    "a.test/widgets/n/widget Widget",
                ],
                "widget < secret < role",
            ),
            (
                &[
                    "namespaces/n ?",
                    "deployments/n/web ?",
                    "replicasets/n/set ?",
                    "pods/n/p1 ?",
                    "pods/m/other ?",
                    "pods/n/p2 ?",
                ],
                "other web < set < p1 p2 < n",
            ),
            (&["pods/n/pod Pod not-in-the-plan", "pods/n/alone Pod"], "alone pod"),
        ];
        for (steps, expected) in cases {
            assert_eq!(order(steps), expected, "{steps:?}");
        }
    }
}
