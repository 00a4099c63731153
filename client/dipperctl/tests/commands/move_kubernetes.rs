//! What `follow` and `move` say about the prefixes of a Kubernetes store, and which of them they refuse.

use std::process::Command;

use testkit::{process::all_text, text::assert_contains};

use super::{
    members::{DIPPERCTL, refusal, run},
    move_in_use::cluster_with,
    move_limits::Single,
};

/// Runs `move`, and returns whether it succeeded, and its messages.
fn try_move(source: &Single, prefix: &str, options: &[&str], destination: &Single) -> (bool, String) {
    let fixed = ["move", "--max-pause=1m", "--prefix", prefix, &destination.url];
    let output = run(DIPPERCTL, &source.url, &[&fixed, options].concat(), "");
    (output.status.success(), all_text(&output))
}

#[tokio::test]
async fn built_in_resources_get_their_override_and_other_parts_of_the_store_are_refused() {
    let mut keys = vec!["/app/namespaces/a".to_owned(), "/app/pay.example/a".to_owned()];
    for root in ["/registry/", "/tenants/one/"] {
        let objects = [
            "namespaces/kube-system",
            "pods/shop/web",
            "minions/a",
            "services/specs/shop/web",
            "leases/shop/a",
            "pay.example/widgets/shop/w",
            "apiextensions.k8s.io/customresourcedefinitions/widgets.pay.example",
            "apiregistration.k8s.io/apiservices/v1.pay.example",
            "apiregistration.k8s.io/apiservices/v1.own.example",
            "own.example/things/a",
        ];
        keys.extend(objects.map(|object| format!("{root}{object}")));
    }
    let source = cluster_with(&keys.iter().map(String::as_str).collect::<Vec<_>>(), &[]).await;
    let destination = cluster_with(&["other"], &[]).await;
    let url = &destination.url;
    // A prefix, whether it can move, and a part of the messages.
    let cases = [
        ("pods/", true, format!("--etcd-servers-overrides=/pods#{url}\n")),
        ("minions/", true, format!("=/nodes#{url}\n")),
        ("services/", true, format!("=/endpoints#{url},/services#{url}\n")),
        ("leases/", true, format!("=coordination.k8s.io/leases#{url}\n")),
        ("own.example/", true, "no built-in resource".to_owned()),
        ("", true, "--etcd-servers at the destination".to_owned()),
        ("pay.example/widgets/", false, "custom resource".to_owned()),
        ("pod", false, "poddisruptionbudgets".to_owned()),
        ("pods/shop/", false, "only some of Kubernetes' pods".to_owned()),
        ("masterleases/", false, "always keeps".to_owned()),
    ];
    for root in ["/registry/", "/tenants/one/"] {
        for (rest, can_move, text) in &cases {
            // Without --yes, the command stops at its question.
            let (_, messages) = try_move(&source, &format!("{root}{rest}"), &[], &destination);
            assert_contains(&messages, text);
            assert_eq!(messages.contains("Add --yes"), *can_move, "{messages}");
        }
    }
    let follow = ["--endpoints", &source.url, "follow", "--prefix=/registry/pod", url];
    assert_contains(&refusal(&follow), "ends within the name");
    let follow = [
        "--endpoints",
        &source.url,
        "follow",
        "--prefix=/registry/services/",
        url,
    ];
    assert_contains(&refusal(&follow), "cannot start on a standby of them");
    assert_eq!(destination.revision().await, 2);
    let (is_moved, messages) = try_move(&source, "/app/pay.ex", &["--yes"], &destination);
    assert!(is_moved && !messages.contains("Kubernetes"), "{messages}");
}

#[tokio::test]
async fn custom_resource_that_an_earlier_release_moved_can_return() {
    const WIDGETS: &str = "/registry/pay.example/widgets/";
    let widget = format!("{WIDGETS}w");
    let (main, other) = (cluster_with(&[&widget], &[]).await, cluster_with(&["own"], &[]).await);
    // Without a namespace, the keys are not known to be those of Kubernetes.
    assert!(try_move(&main, WIDGETS, &["--yes"], &other).0);
    for cluster in [&main, &other] {
        cluster.client.put("/registry/namespaces/shop", "1").await.unwrap();
    }
    other.client.put(widget.clone(), "2").await.unwrap();
    let (is_moved, messages) = try_move(&other, WIDGETS, &["--yes"], &main);
    assert!(is_moved, "{messages}");
    assert_eq!(main.client.get(widget).await.unwrap().kvs[0].version, 2);
}

#[tokio::test]
async fn operator_is_asked_and_a_script_is_warned_if_no_api_server_watches_the_destination() {
    let keys = ["/registry/pods/a", "/registry/leases/a", "/registry/events/a"];
    let source = cluster_with(&keys, &[]).await;
    for (resource, is_watched, is_warned) in [("pods", false, true), ("leases", true, false), ("events", false, false)]
    {
        let prefix = format!("/registry/{resource}/");
        let destination = source.standby(&[], &["--prefix", &prefix]);
        let watched = if is_watched { prefix.clone() } else { "other".to_owned() };
        let _watcher = destination.client.watch(watched).prefix().await.unwrap();
        if is_warned {
            let command = format!(
                "'{DIPPERCTL}' --endpoints {} move --prefix {prefix} {}",
                source.url, destination.url
            );
            let on_terminal = [
                "-c",
                r#"echo n | SHELL=/bin/sh timeout 60 script -qefc "$0" /dev/null"#,
                &command,
            ];
            let declined = all_text(&Command::new("sh").args(on_terminal).output().unwrap());
            assert_contains(&declined, "canceled: no key was moved");
        }
        let (is_moved, messages) = try_move(&source, &prefix, &[], &destination);
        assert!(is_moved, "{messages}");
        assert_eq!(messages.contains("no client watches"), is_warned, "{messages}");
    }
}
