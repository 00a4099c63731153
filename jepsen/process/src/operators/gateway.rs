//! A blocking client of one member's JSON gateway. A request that fails for any reason returns `None`.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use serde_json::{Value, json};

pub const PASSWORD: &str = "a-long-password";
const TIMEOUT: Duration = Duration::from_secs(3);

/// The revision at which each write was made, by the number of the write.
pub type Writes = BTreeMap<u32, u64>;

/// A member's whole state, from a linearizable read.
#[derive(Clone, Debug, PartialEq)]
pub struct State {
    pub leadership: Leadership,
    pub revision: u64,
    /// All fields of all keys.
    pub keys: Vec<Value>,
    pub members: Vec<Value>,
}

/// The leader that a member follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    pub cluster: u64,
    pub leader: u64,
    pub term: u64,
}

/// A client of one member.
pub struct Gateway {
    address: SocketAddr,
    has_auth: bool,
    token: Option<String>,
}

impl Gateway {
    pub fn new(address: SocketAddr, has_auth: bool) -> Self {
        Self {
            address,
            has_auth,
            token: None,
        }
    }

    /// Makes the write with this number. Returns the cluster ID and the revision if it is acknowledged.
    pub fn put(&mut self, write: u32) -> Option<(u64, u64)> {
        // Decimal digits are valid Base64, so the number serves as the encoded key.
        let key = format!("{write:08}");
        let header = self.call("kv/put", &json!({"key": key, "value": key}))?["header"].take();
        Some((number(&header["cluster_id"]), number(&header["revision"])))
    }

    /// Returns the state, unless the leader changes meanwhile.
    pub fn state(&mut self) -> Option<State> {
        let leadership = self.leadership()?;
        let range = self.call("kv/range", &json!({"key": "AA==", "range_end": "AA=="}))?;
        let members = self.call("cluster/member/list", &json!({}))?;
        (self.leadership()? == leadership).then(|| State {
            leadership,
            revision: number(&range["header"]["revision"]),
            keys: list(&range["kvs"]),
            members: list(&members["members"]),
        })
    }

    pub fn is_ready(&self) -> bool {
        self.request("GET /readyz", "").is_some_and(|(status, _)| status == 200)
    }

    /// Opens a watch, which keeps a member that leaves the cluster draining for a moment.
    pub fn watch(&self) -> Option<TcpStream> {
        self.send("POST /v3/watch", r#"{"create_request": {"key": "AA=="}}"#)
    }

    fn leadership(&mut self) -> Option<Leadership> {
        let status = self.call("maintenance/status", &json!({}))?;
        let leadership = Leadership {
            cluster: number(&status["header"]["cluster_id"]),
            leader: number(&status["leader"]),
            term: number(&status["raftTerm"]),
        };
        (leadership.leader != 0).then_some(leadership)
    }

    fn call(&mut self, path: &str, request: &Value) -> Option<Value> {
        if self.has_auth && self.token.is_none() {
            let login = self.post("auth/authenticate", &json!({"name": "root", "password": PASSWORD}))?;
            self.token = Some(login["token"].as_str()?.to_owned());
        }
        let response = self.post(path, request);
        if response.is_none() {
            self.token = None;
        }
        response
    }

    fn post(&self, path: &str, request: &Value) -> Option<Value> {
        let (status, body) = self.request(&format!("POST /v3/{path}"), &request.to_string())?;
        serde_json::from_str(&body).ok().filter(|_| status == 200)
    }

    fn request(&self, target: &str, body: &str) -> Option<(u16, String)> {
        let mut response = String::new();
        self.send(target, body)?.read_to_string(&mut response).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    }

    /// Sends a request that fails immediately without a leader. HTTP/1.0 avoids chunked encoding.
    fn send(&self, target: &str, body: &str) -> Option<TcpStream> {
        let mut stream = TcpStream::connect_timeout(&self.address, TIMEOUT).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).ok()?;
        let token = self.token.as_ref().map(|token| format!("Authorization: {token}\r\n"));
        let (token, length) = (token.unwrap_or_default(), body.len());
        let headers = format!("Grpc-Metadata-Hasleader: true\r\n{token}Content-Length: {length}\r\n");
        let request = format!("{target} HTTP/1.0\r\n{headers}\r\n{body}");
        stream.write_all(request.as_bytes()).ok()?;
        Some(stream)
    }
}

impl State {
    /// Returns the writes whose key has the value that was written.
    pub fn writes(&self) -> Writes {
        let intact = self.keys.iter().filter(|key| key["key"] == key["value"]);
        let writes = intact.map(|key| (number(&key["key"]) as u32, number(&key["mod_revision"])));
        writes.collect()
    }

    /// Returns the IDs of the voting members, in order.
    pub fn voters(&self) -> Vec<u64> {
        let voters = self.members.iter().filter(|member| member["isLearner"] != true);
        let mut ids: Vec<u64> = voters.map(|member| number(&member["ID"])).collect();
        ids.sort_unstable();
        ids
    }
}

/// Parses a 64-bit number, which the gateway sends as a string and omits if it is 0.
fn number(value: &Value) -> u64 {
    value.as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn list(value: &Value) -> Vec<Value> {
    value.as_array().cloned().unwrap_or_default()
}
