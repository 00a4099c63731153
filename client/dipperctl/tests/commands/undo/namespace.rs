//! `undo --namespace`, and the order of Kubernetes' objects. `tests/kubernetes/run undo` has the real controllers.

use std::process::Stdio;

use serde_json::{Value, json};
use testkit::{Cluster, Kind, process::KillOnDrop, text::assert_contains};

use super::{Fixture, json_lines};
use crate::members::{DIPPERCTL, wait_for_async};

const NAMESPACE: &str = "namespaces/shop";
const TERMINATING: &str = "2027-01-01T00:00:00Z";

fn object(kind: &str, uid: &str, owners: &[&str]) -> Value {
    let owners: Vec<_> = owners.iter().map(|uid| json!({"name": uid, "uid": uid})).collect();
    json!({"apiVersion": "v1", "kind": kind, "metadata": {"uid": uid, "ownerReferences": owners}})
}

fn with_spec(mut object: Value, spec: Value) -> Value {
    object["spec"] = spec;
    object
}

fn terminating(mut object: Value) -> Value {
    object["metadata"]["deletionTimestamp"] = TERMINATING.into();
    object
}

fn namespace() -> Value {
    with_spec(object("Namespace", "shop", &[]), json!({"finalizers": ["kubernetes"]}))
}

/// Returns the namespace's objects in the order in which they must return.
fn objects() -> [(&'static str, String); 7] {
    [
        (
            "configmaps/shop/settings",
            object("ConfigMap", "settings", &[]).to_string(),
        ),
        ("services/specs/shop/web", object("Service", "service", &[]).to_string()),
        (
            "pay.test/widgets/shop/w",
            object("Widget", "w", &["service"]).to_string(),
        ),
        ("deployments/shop/web", object("Deployment", "web", &["w"]).to_string()),
        (
            "replicasets/shop/web-1",
            object("ReplicaSet", "set", &["web"]).to_string(),
        ),
        ("pods/shop/web-1-a", object("Pod", "pod", &["set"]).to_string()),
        ("secrets/shop/login", "k8s:enc:aescbc:v1:key:data".to_owned()),
    ]
}

impl Fixture {
    async fn store(&self, path: &str, value: impl ToString) {
        let put = self.client.put(format!("/registry/{path}"), value.to_string());
        put.await.unwrap();
    }

    async fn remove(&self, path: &str) {
        self.write(&format!("/registry/{path}")).await;
    }

    async fn value(&self, path: &str) -> Option<String> {
        let found = self.client.get(format!("/registry/{path}")).await.unwrap().kvs.pop()?;
        Some(String::from_utf8(found.value.to_vec()).unwrap())
    }

    /// Creates the namespace with its dependents first, so that their age does not give the order. Returns the revision.
    async fn create_shop(&self) -> i64 {
        self.store(NAMESPACE, namespace()).await;
        for (path, value) in objects().into_iter().rev() {
            self.store(path, value).await;
        }
        self.write("").await
    }

    async fn delete_shop(&self) {
        for (path, _) in objects() {
            self.remove(path).await;
        }
        self.remove(NAMESPACE).await;
    }

    /// Returns the keys that were last written after `revision`, in the order of those writes.
    async fn written_after(&self, revision: i64) -> Vec<String> {
        let mut pairs = self.client.get("/registry/").prefix().await.unwrap().kvs;
        pairs.retain(|pair| pair.mod_revision > revision);
        pairs.sort_by_key(|pair| pair.mod_revision);
        let paths = pairs.iter().map(|pair| &pair.key["/registry/".len()..]);
        paths.map(|path| path.escape_ascii().to_string()).collect()
    }

    fn spawn(&self, line: &str) -> KillOnDrop {
        let mut command = self.command(DIPPERCTL);
        KillOnDrop(command.args(line.split(' ')).stdout(Stdio::null()).spawn().unwrap())
    }
}

#[tokio::test]
async fn deleted_namespace_returns_from_the_archive_with_owners_first_and_nothing_else() {
    let member = Fixture::with_archive();
    let others = [
        "namespaces/shop-2",
        "secrets/shop-2/login",
        "secrets/other/shop",
        "clusterroles/shop",
        "pay.test/shop/cluster-wide",
        "services/shop/not-a-namespace",
    ];
    for path in others {
        member.store(path, object("Other", path, &[])).await;
    }
    let revision = member.create_shop().await;
    for path in others {
        member.remove(path).await;
    }
    member.store("pods/shop-2/new", object("Pod", "new", &[])).await;
    member.write("z=compacted").await;
    let expected = member.state().await;
    member.delete_shop().await;
    member.archive_and_compact().await;
    let start = member.write("").await;

    let undo = format!(
        "dipperctl undo --namespace shop --revision {revision} --from {}",
        member.archive()
    );
    let (output, _) = member.run(0, &format!("{undo} --yes"));
    for line in [
        "services: 1 to create",
        "widgets.pay.test: 1 to create",
        "Restored 8 of 8 keys",
    ] {
        assert_contains(&output, line);
    }
    assert_eq!(member.state().await, expected);
    let order: Vec<&str> = objects().iter().map(|(path, _)| *path).chain([NAMESPACE]).collect();
    assert_eq!(member.written_after(start).await, order);
    assert_eq!(member.write("").await, start + 8);
}

#[tokio::test]
async fn terminating_namespace_returns_first_and_its_controllers_later_changes_are_undone() {
    let member = Fixture::start(Kind::Dipper, &[]);
    let revision = member.create_shop().await;
    let expected = member.state().await;
    member.store(NAMESPACE, terminating(namespace())).await;
    member
        .store("pods/shop/web-1-a", terminating(object("Pod", "pod", &["set"])))
        .await;
    member.remove("configmaps/shop/settings").await;
    member.remove("replicasets/shop/web-1").await;
    let start = member.write("").await;

    let mut undo = member.spawn(&format!(
        "undo --namespace shop --revision {revision} --deleted-only --yes"
    ));
    wait_for_async("the first round", async || member.state().await == expected).await;
    let order = [
        NAMESPACE,
        "configmaps/shop/settings",
        "replicasets/shop/web-1",
        "pods/shop/web-1-a",
    ];
    assert_eq!(member.written_after(start).await, order);
    // The rest of the namespace controller's pass, and a ReplicaSet that the deployment's controller creates anew.
    let key = |path: &str| format!("/registry/{path}");
    let value = |object: Value| object.to_string();
    let pass = (member.client.txn())
        .then(member.client.delete(key("secrets/shop/login")))
        .then(member.client.delete(key("pods/shop/web-1-a")))
        .then_put(key("pods/shop/web-1-c"), value(object("Pod", "c", &["set"])))
        .then_put(
            key("services/specs/shop/web"),
            value(terminating(object("Service", "service", &[]))),
        )
        .then_put(
            key("replicasets/shop/web-1"),
            value(object("ReplicaSet", "other", &["web"])),
        )
        .then_put(key("pods/shop/web-1-b"), value(object("Pod", "b", &["other"])))
        .then_put(key(NAMESPACE), value(object("Namespace", "shop", &[])));
    pass.await.unwrap();
    assert!(undo.0.wait().unwrap().success());
    assert_eq!(member.state().await, expected);
}

#[tokio::test]
async fn interrupted_undo_of_a_namespace_resumes_without_the_history() {
    let member = Fixture::start(Kind::Dipper, &[]);
    let revision = member.create_shop().await;
    let expected = member.state().await;
    member.store(NAMESPACE, terminating(namespace())).await;
    let undo = format!("dipperctl undo --namespace shop --revision {revision} --yes");
    let resume = member.interrupted(&undo);
    assert_contains(&member.run(1, &undo).1, "has not finished");
    member.delete_shop().await;
    member.client.compact(member.write("").await).await.unwrap();
    assert_contains(&member.run(0, &resume).0, "Restored 8 of 8 keys");
    assert_eq!(member.state().await, expected);
}

#[tokio::test]
async fn object_that_keeps_being_deleted_is_named_and_ends_the_undo() {
    let member = Fixture::start(Kind::Dipper, &[]);
    member.store(NAMESPACE, namespace()).await;
    member.store("jobs/shop/expired", object("Job", "job", &[])).await;
    let revision = member.write("").await;
    member
        .write("/registry/namespaces/shop /registry/jobs/shop/expired")
        .await;
    let controller =
        "for i in $(seq 600); do dipperctl del /registry/jobs/shop/expired; sleep 0.2; done >/dev/null 2>&1";
    let undo = format!("dipperctl undo --namespace shop --revision {revision} --yes");
    let (output, _) = member.run(1, &format!("{controller} & {undo}; code=$?; kill $!; exit $code"));
    assert_contains(
        &output,
        "not restored \"/registry/jobs/shop/expired\": another client keeps deleting",
    );
    assert_eq!(member.value(NAMESPACE).await, Some(namespace().to_string()));
}

#[tokio::test]
async fn dependents_of_an_owner_that_did_not_return_are_not_sent() {
    for (owner, code, text) in [
        ("web", 0, "controllers have replaced 2"),
        ("other", 1, "its owner was not restored"),
    ] {
        let member = Fixture::start(Kind::Dipper, &[]);
        let revision = member.create_shop().await;
        member
            .write("/registry/replicasets/shop/web-1 /registry/pods/shop/web-1-a")
            .await;
        let new = object("ReplicaSet", "new", &[owner]);
        let meanwhile = format!("dipperctl put /registry/replicasets/shop/web-1 '{new}'");
        let undo = format!("undo --namespace shop --revision {revision}");
        assert_contains(&member.run_on_terminal(code, &undo, &meanwhile, "y"), text);
        assert_eq!(member.value("replicasets/shop/web-1").await, Some(new.to_string()));
        assert_eq!(member.value("pods/shop/web-1-a").await, None);
    }
}

#[tokio::test]
async fn undo_leaves_a_kubernetes_lease_with_its_holder() {
    let member = Fixture::start(Kind::Dipper, &[]);
    let held_by = |holder: &str| with_spec(object("Lease", "lease", &[]), json!({"holderIdentity": holder}));
    member.store("leases/shop/leader", held_by("a")).await;
    let revision = member.create_shop().await;
    member.store("leases/shop/leader", held_by("b")).await;
    let (output, _) = member.run(
        0,
        &format!("dipperctl undo --namespace shop --revision {revision} --yes"),
    );
    assert_contains(&output, "skip \"/registry/leases/shop/leader\" (a lock or an election)");
    assert_eq!(member.value("leases/shop/leader").await, Some(held_by("b").to_string()));
}

#[tokio::test]
async fn plan_names_the_volumes_that_do_not_return() {
    let member = Fixture::start(Kind::Dipper, &[]);
    let volumes = [
        ("deleted", None),
        ("reclaimed", Some(("reclaimed", "Delete"))),
        ("retained", Some(("retained", "Retain"))),
        ("taken", Some(("another-claim", "Retain"))),
    ];
    for (name, volume) in volumes {
        let claim = with_spec(object("PersistentVolumeClaim", name, &[]), json!({"volumeName": name}));
        member
            .store(&format!("persistentvolumeclaims/shop/{name}"), claim)
            .await;
        if let Some((holder, policy)) = volume {
            let spec = json!({"claimRef": {"uid": holder}, "persistentVolumeReclaimPolicy": policy});
            let mut volume = with_spec(object("PersistentVolume", "volume", &[]), spec);
            volume["status"] = json!({"phase": "Released"});
            member.store(&format!("persistentvolumes/{name}"), volume).await;
        }
    }
    let revision = member.create_shop().await;
    let claims = member.client.delete("/registry/persistentvolumeclaims/");
    claims.prefix().await.unwrap();
    let undo = format!("dipperctl undo --namespace shop --revision {revision} --dry-run");
    let lines = json_lines(&member.run(0, &format!("{undo} -w json")).0);
    let expected = [
        json!({"resource": {"name": "persistentvolumeclaims", "create": 4, "change": 0, "delete": 0}}),
        json!({"volume": {"claim": "deleted", "name": "deleted", "reason": "deleted"}}),
        json!({"volume": {"claim": "reclaimed", "name": "reclaimed", "reason": "deleted"}}),
        json!({"volume": {"claim": "taken", "name": "taken", "reason": "taken"}}),
    ];
    assert_eq!(lines[4..lines.len() - 1], expected);
    assert_contains(&member.run(0, &undo).0, "Volume taken of claim taken does not return");
}

#[tokio::test]
async fn wrong_name_time_or_cluster_writes_nothing() {
    let member = Fixture::start(Kind::Dipper, &[]);
    member
        .store("namespaces/default", object("Namespace", "default", &[]))
        .await;
    let before = member.write("").await;
    let alive = member.create_shop().await;
    member.store(NAMESPACE, terminating(namespace())).await;
    let latest = member.write("").await;
    for (code, arguments, text) in [
        (1, format!("shpo --revision {alive}"), "there was no namespace shpo"),
        (1, format!("shop --revision {before}"), "there was no namespace shop"),
        (1, format!("shop --revision {latest}"), TERMINATING),
        (
            1,
            format!("shop --revision {alive} --etcd-prefix /other"),
            "no Kubernetes objects below \"/other/\"",
        ),
        (1, format!("shop/ --revision {alive}"), "the name of one namespace"),
    ] {
        assert_contains(
            &member
                .run(code, &format!("dipperctl undo --yes --namespace {arguments}"))
                .1,
            text,
        );
    }
    assert_eq!(member.write("").await, latest);
}

#[tokio::test]
async fn after_a_split_the_printed_command_restores_only_the_moved_objects_of_the_namespace() {
    let member = Fixture::with_archive();
    let second = Cluster::start(Kind::Dipper, 1, &[]);
    member.store("pods/other/gone", object("Pod", "gone", &[])).await;
    member.store("pods/other/stays", object("Pod", "stays", &[])).await;
    let revision = member.create_shop().await;
    member.remove("pods/other/gone").await;
    member.delete_shop().await;
    let url = second.client_url(0);
    member.run(0, &format!("dipperctl move --prefix /registry/pods/ --yes {url}"));
    member.archive_and_compact().await;

    let from = format!("--revision {revision} --from {}", member.archive());
    let (output, notes) = member.run(0, &format!("dipperctl undo --namespace shop {from} --yes"));
    assert_contains(&output, "Restored 7 of 7 keys");
    let (_, after) = notes.split_once("To undo their changes too, run:\n").expect(&notes);
    member.run(0, &format!("{} --yes", after.lines().next().unwrap()));
    let list = format!("ETCDCTL_ENDPOINTS={url} dipperctl get --prefix '' --keys-only");
    let (keys, _) = member.run(0, &list);
    let keys: Vec<&str> = keys.split_whitespace().collect();
    assert_eq!(keys, ["/registry/pods/other/stays", "/registry/pods/shop/web-1-a"]);
}
