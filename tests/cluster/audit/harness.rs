//! Starts members with an audit log, and reads it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use dipper_client::{Client, ConnectOptions, prefix_end};
use serde_json::{Value, json};
use testkit::{Cluster, ctl::dipperctl, http::ask, request, rpc::block_on};

/// The password of every user, and the value of every key.
pub const SECRET: &str = "secret-canary";
pub const SECRET_BASE64: &str = "c2VjcmV0LWNhbmFyeQ==";

/// Prepares members that each have an audit log in a directory of its own. The user `k8s` is exempt.
pub fn prepare(members: usize, flags: &[&str]) -> Cluster {
    let flags = [&["--audit-exempt-users=k8s", "--bcrypt-cost=4"], flags].concat();
    let mut cluster = Cluster::prepare_dipper(members, &flags);
    for i in 0..members {
        let path = log_of(&cluster, i);
        fs::create_dir(path.parent().unwrap()).unwrap();
        let flag = format!("--audit-log={}", path.display());
        cluster.member_mut(i).arguments.push(flag);
    }
    cluster
}

pub fn start(members: usize, flags: &[&str]) -> Cluster {
    let mut cluster = prepare(members, flags);
    cluster.start_all_and_probe("/readyz");
    cluster
}

pub fn log_of(cluster: &Cluster, i: usize) -> PathBuf {
    cluster.directory().join(format!("audit-{i}/audit.log"))
}

/// Enables authentication, with the users `root`, `ann` and `k8s`. The last two may use the prefix `app/`.
pub fn add_users(cluster: &Cluster) {
    let open = Client::builder().endpoints([cluster.client_url(0)]).lazy().unwrap();
    let permission = request::read_write("app/", prefix_end(b"app/"));
    block_on(async {
        open.role_add("root").await.unwrap();
        open.role_add("app").await.unwrap();
        open.role_grant_permission("app", permission).await.unwrap();
        for (user, role) in [("root", "root"), ("ann", "app"), ("k8s", "app")] {
            open.user_add(user, SECRET).await.unwrap();
            open.user_grant_role(user, role).await.unwrap();
        }
        open.auth_enable().await.unwrap();
    });
}

pub fn options(streams: bool) -> ConnectOptions {
    ConnectOptions {
        streams,
        ..ConnectOptions::default()
    }
}

/// Returns a client of member 0 that has logged in. With `streams`, it uses the Operations stream.
pub fn client(cluster: &Cluster, user: &str, streams: bool) -> Client {
    let options = options(streams);
    let builder = Client::builder().endpoints([cluster.client_url(0)]).options(options);
    let client = block_on(builder.user(user, SECRET).connect()).unwrap();
    block_on(client.member_list()).unwrap();
    client
}

/// Logs in at the gateway of member 0, and returns the token.
pub fn token(cluster: &Cluster, user: &str) -> String {
    let (_, response) = post(
        cluster,
        "",
        "auth/authenticate",
        &json!({"name": user, "password": SECRET}),
    );
    response["token"]
        .as_str()
        .unwrap_or_else(|| panic!("{response}"))
        .to_owned()
}

/// Sends one request to the gateway of member 0, and returns the status and the first line of the response.
pub fn post(cluster: &Cluster, token: &str, path: &str, body: &Value) -> (u16, Value) {
    let (path, body) = (format!("/v3/{path}"), body.to_string());
    let response = ask(cluster.client_url(0), "POST", &path, &authorization(token), &body, 1);
    (response.status, serde_json::from_str(&response.lines[0]).unwrap())
}

pub fn authorization(token: &str) -> String {
    match token {
        "" => String::new(),
        token => format!("Authorization: {token}\r\n"),
    }
}

/// Returns the whole lines of a file. The last line may still be being written.
pub fn lines(path: &Path) -> Vec<Value> {
    parse(&fs::read_to_string(path).unwrap())
}

pub fn parse(text: &str) -> Vec<Value> {
    let whole = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    whole.map(|line| serde_json::from_str(line).expect(line)).collect()
}

/// Runs `requests`, and returns their lines in the log of member 0 without the fields that differ between runs.
pub fn lines_of(cluster: &Cluster, requests: impl FnOnce()) -> Vec<Value> {
    let before = lines(&log_of(cluster, 0)).len();
    requests();
    // The line of a denial may follow its response on a slow disk. That of this request cannot.
    let (status, response) = post(
        cluster,
        "",
        "auth/authenticate",
        &json!({"name": "root", "password": SECRET}),
    );
    if status != 200 {
        assert_eq!(
            post(cluster, "", "maintenance/defragment", &json!({})).0,
            200,
            "{response}"
        );
    }
    let mut lines = lines(&log_of(cluster, 0)).split_off(before);
    lines.retain(|line| line["operation"] != "Membership");
    lines.truncate(lines.len() - if status == 200 { 1 } else { 2 });
    for line in &mut lines {
        let line = line.as_object_mut().unwrap();
        let client = line.remove("client").unwrap();
        assert!(client.as_str().unwrap().starts_with("127.0.0.1:"), "{client}");
        let time = line.remove("time").unwrap();
        time.as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
        for name in ["seq", "member", "prev", "hash"] {
            line.remove(name).unwrap();
        }
    }
    lines
}

pub fn operations(lines: &[Value]) -> Vec<&str> {
    lines.iter().map(|line| line["operation"].as_str().unwrap()).collect()
}

/// Runs `dipperctl audit verify`, which must succeed.
pub fn verify(files: &[&Path]) -> String {
    let files: Vec<_> = files.iter().map(|file| file.to_str().unwrap()).collect();
    dipperctl(&[&["audit", "verify"], &files[..]].concat())
}

/// Returns the head of member 0, as another host would collect it.
pub fn head(cluster: &Cluster) -> String {
    let variables: Value = serde_json::from_str(&cluster.http(0, "/debug/vars").unwrap().1).unwrap();
    variables["notices"]["audit"]["head"].as_str().unwrap().to_owned()
}
