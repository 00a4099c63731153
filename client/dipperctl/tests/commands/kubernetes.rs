//! Kubernetes objects in `get --decode` and `history`. The crate `dipper-kubernetes` tests the decoding itself.

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::Value;
use testkit::text::assert_contains;

use super::members::{dipperctl, one, refusal};

const OBJECTS: &str = include_str!("../../../kubernetes/tests/fixtures/objects.jsonl");
const COMPRESSED: &str = include_str!("../../../kubernetes/tests/fixtures/compressed.jsonl");

/// Returns the stored bytes and the decoded text of the fixture's first object of this kind.
fn object(fixture: &str, kind: &str) -> (Vec<u8>, String) {
    let mut cases = fixture.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let case = cases.find(|case| case["kubectl"]["kind"] == kind).unwrap();
    let [stored, decoded] = ["stored", "decoded"].map(|field| case[field].as_str().unwrap().to_owned());
    (BASE64_STANDARD.decode(stored).unwrap(), decoded)
}

/// Replaces each `old` by `new`, which has the same length.
fn replaced(value: &[u8], old: &str, new: &str) -> Vec<u8> {
    let mut changed = value.to_vec();
    for at in (0..value.len()).filter(|at| value[*at..].starts_with(old.as_bytes())) {
        changed[at..at + old.len()].copy_from_slice(new.as_bytes());
    }
    changed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn get_decodes_objects_only_on_request() {
    let (server, client) = one().await;
    let endpoint = format!("--endpoints={}", server.client_url(0));
    let get = |args: &[&str]| dipperctl(&[&[endpoint.as_str(), "get"], args].concat());
    for kind in ["Pod", "ConfigMap", "Widget"] {
        let (stored, decoded) = object(OBJECTS, kind);
        client.put(kind, stored.clone()).await.unwrap();
        assert_eq!(get(&[kind, "--decode"]), format!("{kind}\n{decoded}\n"));
        assert_eq!(get(&[kind]), format!("{kind}\n{}\n", String::from_utf8_lossy(&stored)));
        let (stored, decoded) = object(COMPRESSED, kind);
        client.put(kind, stored).await.unwrap();
        assert_eq!(get(&[kind, "--decode"]), format!("{kind}\n{decoded}\n"));
    }
    for (value, expected) in [
        (
            &b"k8s:enc:kms:v2:\xff"[..],
            "# 16 bytes, not decoded: the API server encrypted",
        ),
        (b"\xff", "# 1 bytes, not decoded: the value is binary"),
        (
            "[\"é\u{a0}\u{e0001}\"]".as_bytes(),
            "[\n  \"é\\u00a0\\udb40\\udc01\"\n]\n",
        ),
        (b"\x1b[2J", "\\u{1b}[2J\n"),
    ] {
        client.put("other", value).await.unwrap();
        let text = get(&["other", "--decode", "--print-value-only"]);
        assert!(text.starts_with(expected), "{text}");
    }
    for flag in ["--write-out=json", "--hex", "--keys-only"] {
        assert!(refusal(&[&endpoint, "get", "Pod", "--decode", flag]).contains("--decode"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn history_names_changed_fields_and_hides_secrets() {
    let (server, client) = one().await;
    let history = |key: &str| dipperctl(&["--endpoints", server.client_url(0), "history", key]);
    let (deployment, _) = object(OBJECTS, "Deployment");
    client
        .put("web", replaced(&deployment, "nginx:1.28", "nginx:1.27"))
        .await
        .unwrap();
    client.put("web", deployment).await.unwrap();
    let expected = "
  spec:
    template:
      spec:
        containers:
          - name: web
-           image: nginx:1.27
+           image: nginx:1.28

";
    let text = history("web");
    assert!(text.ends_with(expected), "{text}");
    assert!(
        text.contains("…\n") && text.lines().all(|line| line.len() < 130),
        "{text}"
    );

    let (secret, _) = object(OBJECTS, "Secret");
    client.put("login", secret.clone()).await.unwrap();
    client
        .put("login", replaced(&secret, "example-password", "example-passw0rd"))
        .await
        .unwrap();
    client.put("login", "k8s:enc:aescbc:v1:key1:abc").await.unwrap();
    client.put("login", secret).await.unwrap();
    client.put("login", object(COMPRESSED, "Secret").0).await.unwrap();
    client.delete("login").await.unwrap();
    let text = history("login");
    assert!(
        !text.contains("example-") && !text.contains(&BASE64_STANDARD.encode("exampl")),
        "{text}"
    );
    assert_contains(&text, "  data:\n-   password: (hidden)\n+   password: (hidden)\n");
    assert_contains(
        &text,
        "not decoded: the API server encrypted this Kubernetes object with aescbc",
    );
    assert_contains(&text, "+     compressed: ");

    let (widget, _) = object(COMPRESSED, "Widget");
    let json = kubernetes::decompress(&widget).unwrap().into_owned();
    client.put("widget", json).await.unwrap();
    client.put("widget", widget).await.unwrap();
    assert_contains(&history("widget"), "only the encoding changed");
}
