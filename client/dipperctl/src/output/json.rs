//! Encodes responses the way Go's `encoding/json` encodes the protobuf structs: fields in message order, integers as
//! JSON numbers, bytes in base64, and zero values omitted.
//!
//! Each field is encoded explicitly, because scripts may depend on the field order and on which fields are omitted.

use std::fmt::{Display, Write};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use dipper_client::{
    authpb::Permission,
    etcdserverpb::{
        AuthRoleGetResponse, AuthStatusResponse, DeleteRangeResponse, HashKvResponse, Member, PutResponse,
        RangeResponse, ResponseHeader, ResponseOp, StatusResponse, TxnResponse, response_op::Response,
    },
    mvccpb::{Event, KeyValue},
};

/// A builder for a JSON object.
#[derive(Debug)]
pub struct Object {
    text: String,
}

impl Object {
    pub fn new() -> Self {
        Self { text: "{".to_owned() }
    }

    /// Adds a field whose value is already JSON.
    pub fn raw(mut self, name: &str, json: impl Display) -> Self {
        let comma = if self.text.len() > 1 { "," } else { "" };
        write!(self.text, "{comma}\"{name}\":{json}").expect("writing to a String cannot fail");
        self
    }

    /// Adds a field unless `json` is `None`.
    pub fn some(self, name: &str, json: Option<impl Display>) -> Self {
        match json {
            Some(json) => self.raw(name, json),
            None => self,
        }
    }

    /// Adds a number or bool unless it is zero or false.
    pub fn number<N: Display + Default + PartialEq>(self, name: &str, value: N) -> Self {
        let given = (value != N::default()).then_some(value);
        self.some(name, given)
    }

    /// Adds a cluster or member ID unless it is zero. With `hex`, the ID is a hexadecimal string.
    pub fn id(self, name: &str, id: u64, hex: bool) -> Self {
        if hex && id != 0 {
            self.text(name, &format!("{id:x}"))
        } else {
            self.number(name, id)
        }
    }

    /// Adds a string unless it is empty.
    pub fn text(self, name: &str, value: &str) -> Self {
        self.some(name, (!value.is_empty()).then(|| string(value)))
    }

    /// Adds base64-encoded bytes unless they are empty.
    pub fn bytes(self, name: &str, value: &[u8]) -> Self {
        if value.is_empty() {
            return self;
        }
        let mut object = self.raw(name, '"');
        BASE64_STANDARD.encode_string(value, &mut object.text);
        object.text.push('"');
        object
    }

    /// Adds an array unless it is empty.
    pub fn list(self, name: &str, items: &[String]) -> Self {
        self.some(name, (!items.is_empty()).then(|| array(items)))
    }

    /// Adds the header's fields inline, for responses in which Go embeds the header.
    pub fn header_fields(self, header: Option<&ResponseHeader>) -> Self {
        self.header_with_ids(&header.copied().unwrap_or_default(), false)
    }

    /// Adds the header's fields inline. With `hex`, the IDs are hexadecimal strings.
    pub fn header_with_ids(self, header: &ResponseHeader, hex: bool) -> Self {
        self.id("cluster_id", header.cluster_id, hex)
            .id("member_id", header.member_id, hex)
            .number("revision", header.revision)
            .number("raft_term", header.raft_term)
    }

    /// Adds the `header` field, which comes first in most responses.
    pub fn header(self, header: Option<&ResponseHeader>) -> Self {
        self.some(
            "header",
            header.map(|header| Self::new().header_fields(Some(header)).end()),
        )
    }

    pub fn end(mut self) -> String {
        self.text.push('}');
        self.text
    }
}

pub fn array(items: &[String]) -> String {
    format!("[{}]", items.join(","))
}

/// Encodes a JSON string with Go's escaping, which also covers the HTML characters `<`, `>` and `&`.
pub fn string(text: &str) -> String {
    let mut out = String::from("\"");
    for char in text.chars() {
        match char {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' | '\0'..' ' => {
                write!(out, "\\u{:04x}", char as u32).expect("writing to a String cannot fail");
            }
            char => out.push(char),
        }
    }
    out.push('"');
    out
}

/// Encodes bytes as a base64 JSON string.
pub fn base64(bytes: &[u8]) -> String {
    format!("\"{}\"", BASE64_STANDARD.encode(bytes))
}

pub fn key_value(kv: &KeyValue) -> String {
    Object::new()
        .bytes("key", &kv.key)
        .number("create_revision", kv.create_revision)
        .number("mod_revision", kv.mod_revision)
        .number("version", kv.version)
        .bytes("value", &kv.value)
        .number("lease", kv.lease)
        .end()
}

fn key_values(kvs: &[KeyValue]) -> Vec<String> {
    kvs.iter().map(key_value).collect()
}

pub fn range(response: &RangeResponse) -> String {
    range_pieces(response).collect()
}

/// Encodes a range response one pair at a time.
pub fn range_pieces(response: &RangeResponse) -> impl Iterator<Item = String> {
    const PAIRS: &str = "PAIRS";
    let outline = Object::new()
        .header(response.header.as_ref())
        .some("kvs", (!response.kvs.is_empty()).then(|| format!("[{PAIRS}]")))
        .number("more", response.more)
        .number("count", response.count)
        .end();
    let (start, end) = outline.split_once(PAIRS).unwrap_or((&outline, ""));
    let pairs = response.kvs.iter().flat_map(|kv| [",".to_owned(), key_value(kv)]);
    [start.to_owned()]
        .into_iter()
        .chain(pairs.skip(1))
        .chain([end.to_owned()])
}

pub fn put(response: &PutResponse) -> String {
    Object::new()
        .header(response.header.as_ref())
        .some("prev_kv", response.prev_kv.as_ref().map(key_value))
        .end()
}

pub fn delete(response: &DeleteRangeResponse) -> String {
    Object::new()
        .header(response.header.as_ref())
        .number("deleted", response.deleted)
        .list("prev_kvs", &key_values(&response.prev_kvs))
        .end()
}

pub fn txn(response: &TxnResponse) -> String {
    let responses: Vec<_> = response.responses.iter().map(response_op).collect();
    Object::new()
        .header(response.header.as_ref())
        .number("succeeded", response.succeeded)
        .list("responses", &responses)
        .end()
}

/// Encodes the result of one operation in a transaction. Go wraps the protobuf `oneof` in a field named `Response`. The
/// variant names, such as `response_put`, match etcd 3.5 and later.
fn response_op(op: &ResponseOp) -> String {
    let inner = match &op.response {
        Some(Response::ResponseRange(response)) => Object::new().raw("response_range", range(response)).end(),
        Some(Response::ResponsePut(response)) => Object::new().raw("response_put", put(response)).end(),
        Some(Response::ResponseDeleteRange(response)) => {
            Object::new().raw("response_delete_range", delete(response)).end()
        }
        Some(Response::ResponseTxn(response)) => Object::new().raw("response_txn", txn(response)).end(),
        None => "null".to_owned(),
    };
    Object::new().raw("Response", inner).end()
}

pub fn event(event: &Event) -> String {
    Object::new()
        .number("type", event.r#type)
        .some("kv", event.kv.as_ref().map(key_value))
        .some("prev_kv", event.prev_kv.as_ref().map(key_value))
        .end()
}

/// Encodes a watch response. etcd's Go client uses its own struct here instead of the protobuf message, so field names
/// are capitalized and zero values are included.
pub fn watch(header: &ResponseHeader, events: &[Event], compact_revision: i64, canceled: bool) -> String {
    let events: Vec<_> = events.iter().map(event).collect();
    Object::new()
        .raw("Header", Object::new().header_fields(Some(header)).end())
        .raw("Events", array(&events))
        .raw("CompactRevision", compact_revision)
        .raw("Canceled", canceled)
        .raw("Created", false)
        .end()
}

fn member(member: &Member, hex: bool) -> String {
    let urls = |urls: &[String]| -> Vec<String> { urls.iter().map(|url| string(url)).collect() };
    Object::new()
        .id("ID", member.id, hex)
        .text("name", &member.name)
        .list("peerURLs", &urls(&member.peer_ur_ls))
        .list("clientURLs", &urls(&member.client_ur_ls))
        .number("isLearner", member.is_learner)
        .end()
}

/// Encodes the response to a member list or a membership change. `added` is the new member, if any.
/// These are the only responses whose JSON etcdctl changes for `--hex`.
pub fn members(header: Option<&ResponseHeader>, added: Option<&Member>, members: &[Member], hex: bool) -> String {
    let members: Vec<_> = members.iter().map(|listed| member(listed, hex)).collect();
    let header = header.map(|header| Object::new().header_with_ids(header, hex).end());
    Object::new()
        .some("header", header)
        .some("member", added.map(|added| member(added, hex)))
        .list("members", &members)
        .end()
}

/// Encodes a response that has only a header.
pub fn header_only(header: Option<&ResponseHeader>) -> String {
    Object::new().header(header).end()
}

/// Encodes a response that lists user or role `names` under the JSON key `name`.
pub fn names(header: Option<&ResponseHeader>, name: &str, names: &[String]) -> String {
    let names: Vec<_> = names.iter().map(|name| string(name)).collect();
    Object::new().header(header).list(name, &names).end()
}

pub fn role(role: &AuthRoleGetResponse) -> String {
    let permission = |permission: &Permission| {
        Object::new()
            .number("permType", permission.perm_type)
            .bytes("key", &permission.key)
            .bytes("range_end", &permission.range_end)
            .end()
    };
    let permissions: Vec<_> = role.perm.iter().map(permission).collect();
    Object::new()
        .header(role.header.as_ref())
        .list("perm", &permissions)
        .end()
}

pub fn auth_status(status: &AuthStatusResponse) -> String {
    Object::new()
        .header(status.header.as_ref())
        .number("enabled", status.enabled)
        .number("authRevision", status.auth_revision)
        .end()
}

pub fn status(status: &StatusResponse) -> String {
    let errors: Vec<_> = status.errors.iter().map(|error| string(error)).collect();
    let downgrade = status.downgrade_info.as_ref().map(|downgrade| {
        Object::new()
            .number("enabled", downgrade.enabled)
            .text("targetVersion", &downgrade.target_version)
            .end()
    });
    Object::new()
        .header(status.header.as_ref())
        .text("version", &status.version)
        .number("dbSize", status.db_size)
        .number("leader", status.leader)
        .number("raftIndex", status.raft_index)
        .number("raftTerm", status.raft_term)
        .number("raftAppliedIndex", status.raft_applied_index)
        .list("errors", &errors)
        .number("dbSizeInUse", status.db_size_in_use)
        .number("isLearner", status.is_learner)
        .text("storageVersion", &status.storage_version)
        .number("dbSizeQuota", status.db_size_quota)
        .some("downgradeInfo", downgrade)
        .end()
}

pub fn hash_kv(response: &HashKvResponse) -> String {
    Object::new()
        .header(response.header.as_ref())
        .number("hash", response.hash)
        .number("compact_revision", response.compact_revision)
        .number("hash_revision", response.hash_revision)
        .end()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_output_is_padded() {
        let pairs = [
            ("", "\"\""),
            ("a", "\"YQ==\""),
            ("ab", "\"YWI=\""),
            ("abc", "\"YWJj\""),
            ("abcd", "\"YWJjZA==\""),
        ];
        for (plain, coded) in pairs {
            assert_eq!(base64(plain.as_bytes()), coded);
        }
    }

    #[test]
    fn zero_values_are_left_out_and_html_is_escaped() {
        assert_eq!(
            Object::new().number("a", 0).text("b", "").number("c", false).end(),
            "{}"
        );
        assert_eq!(
            Object::new().number("a", 1).text("b", "<\n").end(),
            "{\"a\":1,\"b\":\"\\u003c\\n\"}"
        );
    }
}
