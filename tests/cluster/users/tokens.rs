//! Compares `--auth-token jwt` with a real etcd that uses the same openssl-generated keys. Dipper and etcd must accept
//! each other's tokens, and must accept and reject the same third-party tokens.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use dipper_client::Client;
use serde_json::{Value, json};

use testkit::{Cluster, Kind, programs, rpc::block_on};

/// Each signing method and the openssl command that generates its key. The commands cover openssl's usual key formats.
const METHODS: [(&str, &str); 13] = [
    ("HS256", "rand 32"),
    ("HS384", "rand 48"),
    ("HS512", "rand -hex 64"),
    ("RS256", "genrsa 2048"),
    ("RS384", "genrsa -traditional 2048"),
    ("RS512", "genpkey -algorithm RSA"),
    ("PS256", "genrsa 2048"),
    ("PS384", "genrsa -traditional 2048"),
    ("PS512", "genpkey -algorithm RSA"),
    ("ES256", "ecparam -name prime256v1 -genkey -noout"),
    ("ES384", "ecparam -name secp384r1 -genkey -noout"),
    ("ES512", "ecparam -name secp521r1 -genkey -noout"),
    ("EdDSA", "genpkey -algorithm ed25519"),
];

fn openssl(arguments: &str, directory: &Path) -> Vec<u8> {
    let openssl = Command::new("openssl")
        .args(arguments.split(' '))
        .current_dir(directory)
        .stderr(Stdio::null())
        .output()
        .unwrap();
    assert!(openssl.status.success(), "openssl {arguments}");
    openssl.stdout
}

/// Generates a key. Returns the paths of the private key and, for asymmetric methods, the public key.
fn key(directory: &Path, method: &str, made_by: &str) -> (PathBuf, Option<PathBuf>) {
    let (private, public) = (directory.join(method), directory.join(format!("{method}.pub")));
    fs::write(&private, openssl(made_by, directory)).unwrap();
    if method.starts_with("HS") {
        return (private, None);
    }
    fs::write(&public, openssl(&format!("pkey -pubout -in {method}"), directory)).unwrap();
    (private, Some(public))
}

/// Starts one member with a root user and authentication enabled.
fn member(kind: Kind, token: &str) -> Cluster {
    let cluster = Cluster::start(kind, 1, &["--bcrypt-cost=4", token]);
    block_on(async {
        let open = Client::builder().endpoints([cluster.client_url(0)]).lazy().unwrap();
        open.user_add("root", "root").await.unwrap();
        open.role_add("root").await.unwrap();
        open.user_grant_role("root", "root").await.unwrap();
        open.auth_enable().await.unwrap();
    });
    cluster
}

/// Starts Dipper and etcd with the same keys and users.
fn pair(etcd: &Path, token: &str) -> [Cluster; 2] {
    thread::scope(|scope| {
        let binary = etcd.to_owned();
        let etcd = scope.spawn(move || member(Kind::Etcd { binary }, token));
        [member(Kind::Dipper, token), etcd.join().unwrap()]
    })
}

fn token_of(cluster: &Cluster) -> String {
    cluster.rpc(0).authenticate("root", "root").unwrap().token
}

fn takes(cluster: &Cluster, token: &str) -> bool {
    let client = Client::builder().endpoints([cluster.client_url(0)]).token(token);
    let answer = block_on(async { client.lazy().unwrap().get("a").await });
    answer.is_ok()
}

#[test]
#[ignore = "make test-compat: needs openssl and etcd 3.7"]
fn tokens_of_every_signing_method_interoperate_with_etcd() {
    let etcd = programs::etcd_37();
    let directory = tempfile::tempdir().unwrap();
    for (method, made_by) in METHODS {
        let (private, public) = key(directory.path(), method, made_by);
        let public = public.map_or(String::new(), |public| format!(",pub-key={}", public.display()));
        let flag = format!(
            "--auth-token=jwt,sign-method={method},priv-key={}{public}",
            private.display()
        );
        let members = pair(&etcd, &flag);
        for signed_by in &members {
            let token = token_of(signed_by);
            let taken = members.each_ref().map(|member| takes(member, &token));
            assert_eq!(taken, [true; 2], "{method}: by Dipper and by etcd");
        }
    }
}

/// Returns a token signed by openssl, as a third party that holds the key would create it.
fn signed(claims: &Value, directory: &Path) -> String {
    let part = |json: &Value| URL_SAFE_NO_PAD.encode(json.to_string());
    let text = format!("{}.{}", part(&json!({"alg": "RS256"})), part(claims));
    fs::write(directory.join("text"), &text).unwrap();
    let signature = openssl("dgst -sha256 -sign RS256 text", directory);
    format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature))
}

#[test]
#[ignore = "make test-compat: needs openssl and etcd 3.7"]
fn dipper_and_etcd_accept_and_reject_the_same_externally_signed_jwts() {
    let etcd = programs::etcd_37();
    let directory = tempfile::tempdir().unwrap();
    let (private, _) = key(directory.path(), "RS256", "genrsa 2048");
    let members = pair(
        &etcd,
        &format!("--auth-token=jwt,sign-method=RS256,priv-key={}", private.display()),
    );
    let revision = block_on(async {
        let client = Client::builder().endpoints([members[1].client_url(0)]).lazy().unwrap();
        client.auth_status().await.unwrap().auth_revision
    });
    let (past, future) = (1_000_000_000, 4_000_000_000_i64);
    for (more, is_good) in [
        (json!({}), true),
        (json!({"exp": future}), true),
        (json!({"exp": past}), false),
        (json!({"exp": 0}), true),
        (json!({"exp": "4000000000"}), false),
        (json!({"exp": null}), false),
        (json!({"nbf": past}), true),
        (json!({"nbf": future}), false),
        (json!({"nbf": future, "exp": future + 1}), false),
        (json!({"nbf": "soon"}), false),
        (json!({"iat": future, "aud": "somebody", "iss": 7}), true),
        (json!({"username": 7}), false),
        (json!({"username": "nobody"}), false),
        (json!({"revision": "1"}), false),
    ] {
        let mut claims = json!({"username": "root", "revision": revision});
        claims
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        let token = signed(&claims, directory.path());
        let taken = members.each_ref().map(|member| takes(member, &token));
        assert_eq!(taken, [is_good; 2], "{more}: by Dipper and by etcd");
    }
}

/// Without `-noout`, `openssl ecparam` writes the curve parameters before the key. Dipper accepts such a file, although
/// etcd does not.
#[test]
#[ignore = "make test-compat: needs openssl"]
fn jwt_key_file_with_leading_ec_parameters_is_accepted() {
    let directory = tempfile::tempdir().unwrap();
    let (private, _) = key(directory.path(), "ES256", "ecparam -name prime256v1 -genkey");
    let file = fs::read_to_string(&private).unwrap();
    assert!(file.starts_with("-----BEGIN EC PARAMETERS-----"), "{file}");
    let token = format!("--auth-token=jwt,sign-method=ES256,priv-key={}", private.display());
    let member = member(Kind::Dipper, &token);
    assert!(takes(&member, &token_of(&member)));
}
