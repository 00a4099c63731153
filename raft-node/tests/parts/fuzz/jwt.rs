//! The verification of tokens. The input is tried as a token, and as the JSON header and claims of a signed one.

use std::{
    sync::{Arc, LazyLock},
    time::{Duration, UNIX_EPOCH},
};

use api::auth::{SignMethod, Signing, Tokens};
use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use kv::{Auth, LogEntry, MemoryEngine};
use prost::Message;
use proto::{
    etcdserverpb::AuthUserAddRequest,
    node::{ChangeAuth, CommandBatch, Membership, change_auth::Change, command::Op},
};
use serde_json::Value;

use super::{
    input::{MemoryFile, open_store, parts},
    memory::Limit,
};

/// The limit for a token that any client can make up.
const UNSIGNED_LIMIT: Limit = Limit {
    fixed_bytes: 1 << 10,
    factor: 2,
};
const SIGNED_LIMIT: Limit = Limit {
    fixed_bytes: 4 << 10,
    factor: 256,
};

const SECRET: &[u8] = b"secret";
const USER: &str = "ann";

static AUTH: LazyLock<Arc<Auth>> = LazyLock::new(|| {
    let mut store = open_store(MemoryEngine::new());
    store.bootstrap(Membership {
        version: proto::CLUSTER_VERSION,
        ..Membership::default()
    });
    let change = Some(Change::AddUser(AuthUserAddRequest {
        name: USER.into(),
        ..AuthUserAddRequest::default()
    }));
    let batch = CommandBatch {
        version: proto::COMMAND_VERSION,
        commands: vec![Op::ChangeAuth(ChangeAuth { change }).into()],
        ..CommandBatch::default()
    };
    store.apply(&[LogEntry {
        index: 1,
        term: 1,
        data: batch.encode_to_vec().into(),
        changes_members: false,
    }]);
    assert!(store.view().auth().user(USER.as_bytes()).is_some());
    Arc::clone(store.view().auth())
});

pub fn run(input: &[u8]) {
    let (auth, ttl, key) = (&**AUTH, Duration::from_mins(5), MemoryFile::new(SECRET));
    let signing = Signing::Jwt {
        method: SignMethod::HS256,
        public_key: None,
        private_key: Some(key.path.clone()),
        ttl,
    };
    let tokens = Tokens::new(&signing, ttl).unwrap();
    let refuses = |token: &[u8]| {
        let is_refused = || tokens.principal(auth, token).is_err() && tokens.status_principal(auth, token).is_err();
        assert!(UNSIGNED_LIMIT.peak(token, is_refused), "an unsigned token is accepted");
    };
    refuses(input);

    // Further parts are the clock readings that other members have sent.
    let [header, claims, ref clocks @ ..] = parts(input)[..] else {
        return;
    };
    for readings in clocks {
        tokens.clocks().merge(&String::from_utf8_lossy(readings));
    }
    let text = [header, claims].map(|json| URL_SAFE_NO_PAD.encode(json)).join(".");
    let signed_with = |secret: &[u8]| {
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), text.as_bytes());
        format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)).into_bytes()
    };
    refuses(&signed_with(b"guess"));

    let (token, now_s) = (signed_with(SECRET), UNIX_EPOCH.elapsed().unwrap().as_secs() as f64);
    let json = |text: &[u8]| serde_json::from_slice::<Value>(text).unwrap();
    if SIGNED_LIMIT.peak(input, || tokens.status_principal(auth, &token)).is_ok() {
        assert_eq!(json(claims)["dipper_status_user"], USER);
    }
    if let Ok(principal) = SIGNED_LIMIT.peak(input, || tokens.principal(auth, &token)) {
        let claims = json(claims);
        assert_eq!(json(header)["alg"], "HS256");
        assert!(principal.name == USER && claims["username"] == USER);
        let is_expired = claims["exp"].as_f64().is_some_and(|exp| exp != 0.0 && exp < now_s);
        assert!(!is_expired || !clocks.is_empty(), "an expired token is accepted");
    }
}
